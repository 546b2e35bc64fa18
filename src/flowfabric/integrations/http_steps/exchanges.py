"""One request as a step: reserving its cost, sending it, recording the response and sending it again.

A request is not sent again after a write was redirected to a GET; see ``resends`` for the other rules.
Redirects count only afterwards, and so can exceed a limit. A re-run skips an SDK's pauses between tries; a
sync handler skips only those whose length a header sets, because a thread's sleep cannot be shortened.
"""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from http import HTTPStatus
from types import ModuleType
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.codec import Unencodable
from flowfabric.core.journal.contract import Rule
from flowfabric.integrations.http_steps.credentials import (
    ROUTING_COOKIES,
    Credentials,
    plain_cookies_of,
    routing_cookies_of,
)
from flowfabric.integrations.http_steps.formats import (
    Answer,
    Ending,
    asks_model,
    estimate_tokens,
    read_answer,
)
from flowfabric.integrations.http_steps.identities import Identity, identity_of, is_account, traits_of
from flowfabric.integrations.http_steps.metering import SAFE_METHODS, Usage, count_answer, reservation_for
from flowfabric.integrations.http_steps.old_identities import old_identity_of
from flowfabric.integrations.http_steps.recordings import (
    FailedResponse,
    Recording,
    chunks_of,
    head_of,
    missing_places,
    packed_ends,
    recording_of,
    restored,
    sent_request_of,
)
from flowfabric.integrations.http_steps.resends import (
    RESENT_STATUSES,
    Resend,
    decide,
    decide_as_recorded,
    resend_in,
)
from flowfabric.integrations.http_steps.responses import build_response
from flowfabric.integrations.http_steps.signing import Signer
from flowfabric.integrations.http_steps.transfers import Transfer, unsent_errors
from flowfabric.reruns.branches import current_tries
from flowfabric.reruns.calls import engine_code
from flowfabric.reruns.sync.threads import run_in_thread
from flowfabric.task.integration import PAUSE_NAME, Integration, PaidCall, UnrecordedAnswer, Variant
from flowfabric.task.task import Task
from flowfabric.util.retry_after import RETRY_LATER, SHOULD_RETRY, is_permanent, requested_pause_ms
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

ANSWERLESS_STATUSES: Final = (202, 204)
READ_IN_LOOP_BYTES_MAX: Final = 512 * 1024


@dataclass(frozen=True)
class Settings:
    """The arguments of a client. ``library`` is ``httpx`` or ``httpx2``.

    Attributes:
        unrecorded: the errors of the requests whose responses the journal cannot hold.
    """

    library: ModuleType
    task: Task
    run: Integration
    reserve: dict[str, int]
    usage: Callable[[Any], Mapping[str, int] | None] | None
    is_sync: bool
    unrecorded: dict[Identity, Unencodable] = field(default_factory=dict)


@dataclass
class _Seen:
    """The cookies that are data, and the ``auth`` flows, of all clients in one handler run."""

    plain_cookies: set[str] = field(default_factory=set)
    cookies_from: defaultdict[str, set[tuple[str, str]]] = field(default_factory=lambda: defaultdict(set))
    """The cookies that each address has set. Unlike those of a sign-in, they do not select its response."""
    flows: dict[int, tuple[Any, str]] = field(default_factory=dict)


class Exchange:
    """A request and its response. Its methods run in the worker's event loop.

    Args:
        settings: the client's settings.
        client: the client.
        signer: the request, whose body has been read, with its ``auth``.
        receive: a function that sends the request, and passes the response to a ``Transfer``.
        as_stream: a function that wraps a ``Transfer`` as a stream, or None to read the whole body.
    """

    _identity: Identity
    _credentials: Credentials
    _variant: Variant | None = None

    def __init__(
        self,
        settings: Settings,
        client: Any,
        signer: Signer,
        receive: Callable[[Exchange, Transfer], Awaitable[None]],
        as_stream: Callable[[Transfer], Any] | None,
    ) -> None:
        self._settings, self._library, self._run = settings, settings.library, settings.run
        self._client, self._receive, self._as_stream = client, receive, as_stream
        self._signer, self._request = signer, signer.original
        self._began = time.monotonic()
        self._resends: list[Resend] = []

    async def response(self) -> Any:
        """Return the recorded or the live response, after any waits that the server asks for."""
        run, task, request = self._run, self._settings.task, self._request
        await self._identify()
        if (unrecorded := self._settings.unrecorded.get(self._identity)) is not None:
            raise self._too_large(unrecorded) from unrecorded  # An SDK's retry would pay for it again.

        while True:
            transfer, raised = Transfer(self._library, request), None
            run.set_pause_spent(is_spent=False)
            try:
                if self._as_stream is None:
                    return self._build(*await self._restored(await self._step(transfer)))
                head = await transfer.start(run.start_beside("stream", self._step(transfer)))
                return self._build(head, self._as_stream(transfer))
            except FailedResponse as failure:
                self._pass_failure_on(transfer)
                transfer.raise_if_incomplete(failure)
                response, resend = await self._error_response(failure), resend_in(failure)
            except self._library.HTTPStatusError as error:  # from a response hook
                self._pass_failure_on(transfer)
                if run.has_old_journal:
                    raise
                response, resend, raised = error.response, resend_in(error), error
            except Exception:
                self._pass_failure_on(transfer)
                raise

            resend = resend or await self._recorded_resend(response)
            if resend is not None and resend.wait_ms is not None:
                self._resends.append(resend)
                await task.sleep(resend.wait_ms / 1_000, PAUSE_NAME)
                continue
            if raised is not None:
                raise raised
            self._advise_sdk(response, transfer, stops=resend is not None and resend.stops_sdk)
            return response

    def _advise_sdk(self, response: Any, transfer: Transfer, *, stops: bool) -> None:
        """Set the headers of an error response that control the retries of OpenAI's and Anthropic's SDKs."""
        is_sdk = "x-stainless-retry-count" in self._request.headers
        if stops:
            if not is_permanent(response):
                response.headers[RETRY_LATER] = "true"
            response.headers[SHOULD_RETRY] = "false"
        elif self._settings.is_sync and is_sdk and transfer.step and not transfer.step.has_run:
            # A thread's sleep cannot be shortened, but these SDKs take its length from this header.
            response.headers["retry-after-ms"] = "1"

    def _may_resend(self, response: Any) -> bool:
        # After a write, the server has refused only the page that it redirects to.
        is_accepted = self._request.method not in SAFE_METHODS and response.request.method == "GET"
        return response.status_code in RESENT_STATUSES and not is_accepted

    async def _recorded_resend(self, response: Any) -> Resend | None:
        """Return the decision about a response that has none stored, as those of earlier releases do."""
        if not self._may_resend(response) or "retry-after" not in response.headers:
            return None
        # An older journal has the resends despite this header.
        if response.headers.get(SHOULD_RETRY) == "false" and not self._run.has_old_journal:
            return None
        return decide_as_recorded(response, self._resends, await self._settings.task.now())

    def add_response(self, transfer: Transfer, response: Any) -> None:
        """Accept the server's response, whose body is still to come."""
        transfer.response = response
        seen, lines = self._run.shared(_Seen), _cookie_lines(response)
        seen.plain_cookies.update(plain_cookies_of(lines))
        seen.cookies_from[self._identity.address].update(routing_cookies_of(lines))
        self._credentials.add(sent_request_of(response))
        if not response.is_error:
            transfer.add_head(head_of(response, self._identity.address))

    async def _identify(self) -> None:
        run, request, signer, seen = self._run, self._request, self._signer, self._run.shared(_Seen)
        self._credentials = Credentials(signer.request, seen.plain_cookies)
        if run.has_old_journal:
            self._identity = await old_identity_of(request, is_in_order=run.is_in_order)
            return
        self._identity = identity = await identity_of(request)
        if not run.is_in_order:
            self._variant = await run.variant(
                identity.name,
                alike=identity.content,
                traits=traits_of(
                    signer.request, signer.flow_id(seen.flows), seen.cookies_from[identity.address]
                ),
                is_account=is_account,
                has_effect=request.method not in SAFE_METHODS,
            )

    def _pass_failure_on(self, transfer: Transfer) -> None:
        if transfer.step is not None:
            transfer.step.pass_failure_on()
            self._run.set_pause_spent(is_spent=not transfer.step.has_run)

    # The step

    async def _step(self, transfer: Transfer) -> Recording:
        identity, variant = self._identity, self._variant
        alike = identity.content + (variant.suffix if variant else "")
        transfer.step = step = self._run.step(identity.name, alike=alike)
        if self._as_stream is not None:
            # The step returns only after the calls that the reader made meanwhile in the first run, and
            # the reader needs the body to repeat those calls.
            recorded = step.recorded(Recording)
            recorded = recorded.recording if isinstance(recorded, FailedResponse) else recorded
            if isinstance(recorded, Recording) and not self._library.codes.is_error(recorded.status):
                head, body = await self._restored(recorded)
                transfer.add_head(head)
                for chunk in chunks_of(head, body):
                    transfer.add_chunk(chunk)

        async def send() -> Recording:
            if self._request.method not in SAFE_METHODS and step.takes_place_of(f"{identity.label} "):
                self._hold_back()
            if variant is not None:
                await variant.store()
            return await self._send(transfer)

        try:
            return await step.run(send, identity.fingerprint, may_vary=identity.may_vary)
        except Unencodable as error:
            self._settings.unrecorded[identity] = error
            raise self._too_large(error) from error

    async def _send(self, transfer: Transfer) -> Recording:
        """Send the request under a reservation, and return the response if it is complete and no error."""
        library, request = self._library, self._request
        reserve = reservation_for(self._run, request, self._settings.reserve)
        current_tries()[-1].is_interruptible |= asks_model(request.method, request.url.path)
        async with self._run.paid_call(self._identity.label, reserve, request.url.netloc.decode()) as paid:
            broken = None
            try:
                await self._receive_until_closed(transfer)
            except Exception as error:
                self._credentials.mask_error(error)
                is_unanswered = isinstance(error, (*unsent_errors(library), library.HTTPStatusError))
                if is_unanswered or (transfer.response and transfer.head is None):
                    paid.was_free()
                if self._as_stream is None or transfer.head is None:
                    paid.has_sent(transfer.sent)
                    resend = await self._note_refusal(
                        paid, transfer.latest, transfer.refusal and transfer.refusal.content
                    )
                    if resend is not None and isinstance(error, library.HTTPStatusError):
                        resend.attach_to(error)
                        if is_permanent(transfer.refusal):  # The error has no body to show it.
                            error.response.headers[SHOULD_RETRY] = "false"
                    raise
                broken = error

            response, body = transfer.response, b"".join(transfer.chunks)
            paid.has_sent(transfer.sent)
            resend = None
            if not response.is_success:
                paid.was_free()
                resend = await self._note_refusal(paid, response, body)
            answer = await _answer_of(request, response, body)
            problem = _problem_of(transfer, answer, broken)
            if response.is_success:
                count_answer(
                    paid, request, answer, self._usage_of(transfer, body, is_complete=problem is None)
                )
            self._warn_of_cookies(response, answer)
            recording = await recording_of(response, body, self._identity.address, self._credentials)
        if self._as_stream is not None and transfer.head is not None:
            recording = replace(recording, chunk_ends=packed_ends(transfer.chunks))
        if problem is not None:
            failure = FailedResponse(problem[0], recording, problem[1])
            if resend is not None:
                resend.attach_to(failure)
            raise failure
        return recording

    async def _note_refusal(self, paid: PaidCall, response: Any, body: bytes | None = None) -> Resend | None:
        """Hold the request's budgets after a 429, and decide whether a refused request is sent again."""
        if response is None or response.status_code not in RESENT_STATUSES:
            return None
        refusal = response if body is None else self._build(head_of(response, self._identity.address), body)
        now = await paid.now()
        has_held = response.status_code == HTTPStatus.TOO_MANY_REQUESTS and await paid.hold_budgets(
            requested_pause_ms(refusal, now),
            is_permanent=is_permanent(refusal),
            asks_model=asks_model(self._request.method, self._request.url.path),
        )
        if self._run.has_old_journal or not self._may_resend(response):
            return None
        return decide(refusal, self._resends, now, self._run.deadline_at, has_held=has_held)

    async def _receive_until_closed(self, transfer: Transfer) -> None:
        if self._as_stream is None:
            await self._receive(self, transfer)
            return
        transfer.receiving = asyncio.ensure_future(self._receive(self, transfer))
        try:
            await transfer.receiving
        except asyncio.CancelledError:
            step = asyncio.current_task()
            if not transfer.is_closed or (step is not None and step.cancelling()):
                raise

    def _usage_of(self, transfer: Transfer, body: bytes, *, is_complete: bool) -> Usage | None:
        usage, head = self._settings.usage, transfer.head
        if usage is None or head is None:
            return None
        return lambda: usage(self._build(head, body)) if is_complete else None

    def _warn_of_cookies(self, response: Any, answer: Answer) -> None:
        names = {line.partition("=")[0].strip() for line in _cookie_lines(response)}
        if not answer.is_paid and names - ROUTING_COOKIES:
            warn(
                logging.getLogger("flowfabric.worker"),
                Code.COOKIE_NOT_RECORDED,
                "A response to http_client has set a cookie. Cookies are not recorded, so a session ends "
                "when the handler runs again, as after a wait",
                "Sign in with the client's auth=, or make all "
                "requests of a session in one step with an ordinary client.",
            )

    # The response for the handler

    async def _restored(self, recording: Recording) -> tuple[Recording, bytes]:
        if recording.address not in ("", self._identity.address):
            self._hold_back()
        if self._signer.flow is not None and missing_places(recording, self._credentials):
            # If signing in fails, the credential stays missing. The first run has seen no exception here.
            with engine_code(), suppress(Exception):
                self._credentials.add(await self._signer.signed())
        if missing := missing_places(recording, self._credentials):
            place = " ".join(missing[0].split()[:2])
            self._run.hold_back(
                Rule.DETERMINISM.cited(
                    f"the response to {self._identity.label!r} has repeated the request's {place}, "
                    "which is not recorded because it may be a credential, and the request no longer "
                    "has that value",
                    "Restore the value, or make the request in a step with an ordinary client and "
                    "replay the run from the start",
                )
            )
        return await restored(recording, self._credentials)

    async def _error_response(self, failure: FailedResponse) -> Any:
        """Build a response whose status error has the step's failure as its cause.

        That link tells the next attempt to repeat the request, even if other steps ran in between.
        """
        response = self._build(*await self._restored(failure.recording))

        def raise_for_status() -> Any:
            try:
                return self._library.Response.raise_for_status(response)
            except self._library.HTTPStatusError as error:
                self._credentials.mask_error(error)
                raise error from failure

        response.raise_for_status = raise_for_status
        return response

    def _build(self, head: Recording, body: Any) -> Any:
        response = build_response(self._library, self._client, self._request, head, body)
        response.elapsed = timedelta(seconds=time.monotonic() - self._began)
        return response

    def _hold_back(self) -> None:
        self._run.hold_back(
            Rule.DETERMINISM.cited(
                f"the request {self._identity.label!r} goes to another host or path than the one "
                "that the handler has already recorded in its place",
                "Restore the address, take its changing parts from the handler's input or from a "
                "step's result, or replay the run from the start",
            )
        )

    def _too_large(self, error: Unencodable) -> UnrecordedAnswer:
        return UnrecordedAnswer(
            f"The response to {self._identity.label!r} has arrived, but {error}. Give the app the codec "
            "Offload, or make this request with an ordinary client in a step that stores the body elsewhere."
        )


def _cookie_lines(response: Any) -> list[str]:
    return [line for one in (*response.history, response) for line in one.headers.get_list("set-cookie")]


async def _answer_of(request: Any, response: Any, body: bytes) -> Answer:
    if not response.is_success:
        return Answer()

    def read() -> Answer:
        content_type = response.headers.get("content-type", "")
        answer = read_answer(request.method, request.url.path, content_type, body)
        if (
            not answer.is_paid
            or answer.tokens is not None
            or answer.is_pending
            or answer.ending is Ending.ERROR
        ):
            return answer
        return replace(answer, estimated_tokens=estimate_tokens(request.content, content_type, body))

    is_large = len(body) + len(request.content) > READ_IN_LOOP_BYTES_MAX
    return await run_in_thread(read, name="flowfabric-http") if is_large else read()


def _problem_of(transfer: Transfer, answer: Answer, broken: Exception | None) -> tuple[str, str] | None:
    """Return the message and the ``error_name`` of a response's failure, or None if it is complete."""
    if transfer.response.is_error:
        return f"the server responded with status {transfer.response.status_code}", ""
    if answer.ending is Ending.ERROR:
        return "the response reports an error of the model's provider", ""
    if answer.ending is Ending.COMPLETE:
        return None
    if broken is not None:
        return f"the stream broke: {broken}", type(broken).__name__
    if transfer.receiving is not None and transfer.receiving.cancelled():
        return "the stream was closed before its end", "ReadError"
    if answer.ending is Ending.CUT and transfer.response.status_code not in ANSWERLESS_STATUSES:
        return "the stream ended before its last event", "RemoteProtocolError"
    return None
