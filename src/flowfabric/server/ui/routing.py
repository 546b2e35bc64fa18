"""The table of the web page's routes, and its two usual kinds of rows: live pages, and actions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.counts import CappedCount, ListFailureReasonsArgs
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.server.problems import Refused
from flowfabric.server.routes.live import followed
from flowfabric.server.routing import BODY_BYTES, Route, route_roles, text
from flowfabric.server.ui.formats import total
from flowfabric.server.ui.live import PageSource, Probe, position_of
from flowfabric.server.ui.request import Said, Visit

Context: TypeAlias = dict[str, Any]
View: TypeAlias = Callable[[Visit], Awaitable[Response]]
Page: TypeAlias = Callable[[Visit], Awaitable[Context]]
Action: TypeAlias = Callable[[Visit], Awaitable["Dialog"]]
Fields: TypeAlias = Mapping[str, tuple[str, ...]]

ROUTES: Final[list[Route]] = []
JOURNAL: Final = {"journal": ("keep", "clear")}
"""The field of the dialogs that replay."""
RECENT: Final = "1h"
"""How far the overview, and the number beside its name, look back at first."""


class Dialog(msgspec.Struct, frozen=True, kw_only=True):
    """What an action asks before it acts, and what it does then."""

    title: str
    text: str = ""
    button: str
    act: Callable[[str], Awaitable[Said]]
    """Carries it out, given the reason for the operators' log."""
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
) -> Callable[[View], View]:
    """Register a route below ``/ui/`` for those who may carry out an operation; None opens it to all.

    It takes only the parameters ``ns``, ``back`` and those in ``query``, and only these form ``fields``.
    """

    def register(view: View) -> View:
        ROUTES.append(
            Route(
                method=method,
                path=f"/ui/{path}",
                roles=route_roles(operation),
                operation=operation,
                answer=view,
                body_bytes_max=BODY_BYTES,
                query={name: text(name) for name in ("ns", "back", *query)},
                fields=dict(fields or {}),
                ignores_query=ignores_query,
            )
        )
        return view

    return register


def page(
    path: str, template: str, operation: str, *, probe: Probe | None = None, query: tuple[str, ...] = ()
) -> Callable[[Page], Page]:
    """Register a page, and below ``/ui/live/`` the stream that says when it is out of date.

    Args:
        path: where it is.
        template: what renders the context that the decorated function returns.
        operation: its main read, which decides who may see it.
        probe: reads what the page shows that can change without an event.
        query: the parameters that it reads.
    """

    def register(read: Page) -> Page:
        @route("GET", path, operation, query=query)
        async def show(visit: Visit) -> Response:
            # Taken first, so that what changes while the page is read is not missed.
            position = await position_of(visit, probe) if visit.may("tail_events") else None
            context = await read(visit)
            more = context.pop("live", {})  # None where nothing more will happen
            if position is not None and more is not None:
                context["live"] = visit.url(
                    f"live/{path.format(**visit.request.path_params)}", after=position, **more
                )
            return visit.render(template, **await _navigation(visit), **context)

        @route("GET", f"live/{path}", "tail_events", query=(*query, "after", "tallies"))
        async def follow(visit: Visit) -> Response:
            return await followed(visit, lambda position: PageSource(visit, probe, position or ""))

        return read

    return register


def action(
    path: str, operation: str, *, query: tuple[str, ...] = (), fields: Fields | None = None
) -> Callable[[Action], Action]:
    """Register an action: GET shows its dialog, which asks for a reason, and POST carries it out.

    ``query`` names the parameters that it reads, and ``fields`` what its form has besides the reason.
    """

    def register(describe: Action) -> Action:
        @route("GET", path, operation, query=query)
        async def ask(visit: Visit) -> Response:
            dialog = await describe(visit)
            return visit.render(dialog.template, dialog=dialog, **dialog.context)

        @route("POST", path, operation, query=query, fields={"request": (), "reason": (), **(fields or {})})
        async def act(visit: Visit) -> Response:
            dialog = await describe(visit)
            status, problem = 400, "Give a reason. It is recorded in the operator log."
            try:
                if reason := visit.form.get("reason", "").strip():
                    return visit.go_back(await dialog.act(reason))
            except (errors.FlowFabricError, Refused) as error:
                status, problem = describe_error(visit, error)
            return visit.render(dialog.template, status, dialog=dialog, problem=problem, **dialog.context)

        return describe

    return register


def describe_error(visit: Visit, error: Exception) -> tuple[int, str]:
    """The status and the sentence for an error. What a store says about itself goes only to the log."""
    problem = visit.report(error, f"{visit.route.method} {visit.route.path}")
    otherwise = str(error) if isinstance(error, Refused) else "See the server's log for details."
    return problem.status, problem.body.get("message", otherwise)


async def _navigation(visit: Visit) -> Context:
    badges = {}
    if visit.may("list_failure_reasons"):
        badges["Overview"] = total(await visit.read(ListFailureReasonsArgs(since=RECENT)))
    if visit.may("list_questions"):
        inbox = await visit.read(ListQuestionsArgs())
        badges["Inbox"] = CappedCount(count=len(inbox.questions), exact=inbox.next_cursor is None)
    return {"badges": badges, "namespaces": await visit.namespaces()}
