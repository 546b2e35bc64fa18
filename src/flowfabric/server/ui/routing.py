"""The web page's route table, and decorators for its two common kinds of route: pages and actions."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.counts import CappedCount, CountStatesArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.states import PublicState
from flowfabric.server.problems import Refused
from flowfabric.server.routes.live import live_response
from flowfabric.server.routing import BODY_BYTES, DATA_BODY_BYTES, Route, route_roles, text
from flowfabric.server.ui.formats import total
from flowfabric.server.ui.forms import PayloadForm
from flowfabric.server.ui.live import PageSource, Probe, position_of
from flowfabric.server.ui.request import MISSING, REPEATABLE, FlashMessage, PageRequest

Context: TypeAlias = dict[str, Any]
View: TypeAlias = Callable[[PageRequest], Awaitable[Response]]
Page: TypeAlias = Callable[[PageRequest], Awaitable[Context]]
Action: TypeAlias = Callable[[PageRequest], Awaitable["Dialog"]]
Fields: TypeAlias = Mapping[str, tuple[str, ...]]

ROUTES: Final[list[Route]] = []
JOURNAL: Final = {"journal": ("default", "keep", "clear", "trust")}
"""The form field of the replay dialogs, which chooses whether to keep the journal."""
RECENT: Final = "1h"
"""The default time range of the overview page. The navigation bar counts failures over the same range."""


class Dialog(msgspec.Struct, frozen=True, kw_only=True):
    """An action's confirmation dialog, and the function to run once the user confirms."""

    title: str
    text: str = ""
    button: str
    """The button's label. Empty if there is nothing to act on; ``text`` then says why, and what to do."""
    act: Callable[[str], Awaitable[FlashMessage | Response]]
    """The function that performs the action. It receives the user's reason, for the operator log."""
    form: PayloadForm | None = None
    """The fields of the payload that the action sends."""
    template: str = "dialog"
    context: Context = {}


def route(
    method: str,
    path: str,
    operation: str | None,
    *,
    query: Iterable[str] = (),
    fields: Fields | None = None,
    ignores_query: bool = False,
    body_bytes_max: int = BODY_BYTES,
) -> Callable[[View], View]:
    """Register a route under ``/ui/`` for the roles that may execute ``operation``.

    If ``operation`` is None, the route needs no sign-in. The route accepts only the query parameters ``ns``,
    ``back`` and those listed in ``query``, and only the form fields listed in ``fields``.
    """

    def register(view: View) -> View:
        ROUTES.append(
            Route(
                method=method,
                path=f"/ui/{path}",
                roles=route_roles(operation),
                operation=operation,
                endpoint=view,
                body_bytes_max=body_bytes_max,
                query={
                    name: replace(text(name), repeatable=name in REPEATABLE)
                    for name in ("ns", "back", *query)
                },
                fields=dict(fields or {}),
                ignores_query=ignores_query,
            )
        )
        return view

    return register


def page(
    path: str, template: str, operation: str, *, probe: Probe | None = None, query: tuple[str, ...] = ()
) -> Callable[[Page], Page]:
    """Register a page, and a stream under ``/ui/live/`` that reports when the page is out of date.

    Args:
        path: the page's path under ``/ui/``.
        template: the template that renders the context returned by the decorated function.
        operation: the page's main read operation, which determines the roles that may view it.
        probe: a function that reads the page's data that can change without an event.
        query: the query parameters that the page accepts.
    """

    def register(read: Page) -> Page:
        @route("GET", path, operation, query=query)
        async def show(request: PageRequest) -> Response:
            # Read the event log position before the page's data, so that the live stream reports changes that
            # are made while the data is being read.
            position = await position_of(request, probe) if request.may("tail_events") else None
            context, navigation = await asyncio.gather(read(request), _navigation(request))
            # "live" holds the query parameters of the page's live stream, or None if the page can no longer
            # change.
            live_query = context.pop("live", {})
            if position is not None and live_query is not None:
                context["live"] = request.url(
                    f"live/{path.format(**request.http.path_params)}", after=position, **live_query
                )
            return request.render(template, **navigation, **context)

        @route("GET", f"live/{path}", "tail_events", query=(*query, "after", "tallies"))
        async def follow(request: PageRequest) -> Response:
            return await live_response(request, lambda position: PageSource(request, probe, position or ""))

        return read

    return register


def action(
    path: str,
    operation: str,
    *,
    query: tuple[str, ...] = (),
    fields: Fields | None = None,
    payload: str | None = None,
    needs_reason: bool = True,
) -> Callable[[Action], Action]:
    """Register an action: GET shows a dialog, and POST performs the action.

    Args:
        path: the action's path under ``/ui/``.
        operation: the operation whose roles may use the action.
        query: the accepted query parameters.
        fields: the form's fields, other than the reason and the payload's fields.
        payload: the prefix of the dialog's ``PayloadForm``, if it has one.
        needs_reason: whether the dialog asks for a reason, for the operator log.
    """
    accepted = {"request": (), **({"reason": ()} if needs_reason else {}), **(fields or {})}
    if payload is not None:
        accepted |= {payload: (), f"{payload}.*": (), "format": (), "schema": ()}
    limit = BODY_BYTES if payload is None else DATA_BODY_BYTES

    def render(request: PageRequest, dialog: Dialog, status: int = 200, problem: str = "") -> Response:
        context = {"dialog": dialog, "problem": problem, "needs_reason": needs_reason, **dialog.context}
        return request.render(dialog.template, status, **context)

    def register(describe: Action) -> Action:
        @route("GET", path, operation, query=query)
        async def ask(request: PageRequest) -> Response:
            return render(request, await describe(request))

        @route("POST", path, operation, query=query, fields=accepted, body_bytes_max=limit)
        async def act(request: PageRequest) -> Response:
            dialog, reason = await describe(request), request.form.get("reason", "").strip()
            if needs_reason and not reason:
                return render(request, dialog, 400, "Give a reason. It is recorded in the operator log.")
            try:
                outcome = await dialog.act(reason)
            except (errors.FlowFabricError, Refused) as error:
                status, problem = describe_error(request, error)
                if (
                    isinstance(error, errors.IdempotencyConflict)
                    and error.details.get("idempotency_key") == request.request_id
                ):
                    # With a new id, the form that is shown next counts as a new one.
                    request.request_id = None
                    problem = "This form was already sent with other values. Send it again to apply these."
                if dialog.form is not None and dialog.form.reject(error):
                    problem = "Correct the marked fields, and send the form again."
                return render(request, dialog, status, problem)
            return outcome if isinstance(outcome, Response) else request.go_back(outcome)

        return describe

    return register


def describe_error(request: PageRequest, error: Exception) -> tuple[int, str]:
    """Return the status and message to show for an error. A store's own error text is only logged."""
    problem = request.report(error, f"{request.route.method} {request.route.path}")
    if isinstance(error, errors.ExecutionNotFound | errors.FlowNotFound):
        return problem.status, MISSING
    fallback = str(error) if isinstance(error, Refused) else "See the server's log for details."
    return problem.status, problem.body.get("message", fallback)


async def count_failures(request: PageRequest, since: str | None) -> dict[str, CappedCount]:
    """Count the failed and the expired runs from their indexes. A state without runs is left out."""
    counts = {}
    for state in (PublicState.FAILED, PublicState.EXPIRED):
        counting = CountStatesArgs(filter=ExecutionFilter(state=state, since=since), by_lane=False)
        if (count := (await request.read(counting)).states[state]).count:
            counts[str(state)] = count
    return counts


async def _navigation(request: PageRequest) -> Context:
    badges = {}
    if request.may("list_failure_reasons"):
        badges["Overview"] = total((await count_failures(request, RECENT)).values())
    if request.may("list_questions"):
        inbox = await request.read(ListQuestionsArgs())
        badges["Inbox"] = CappedCount(count=len(inbox.questions), exact=inbox.next_cursor is None)
    return {"badges": badges, "namespaces": await request.namespaces()}
