"""From what a submitter says to the command that submits it, and from the answer to a run."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, TypedDict

from msgspec.structs import replace

from flowfabric.client.batches import FailedBatches
from flowfabric.client.run_calls import RunCalls, Sender
from flowfabric.client.runs import Run
from flowfabric.codec import encode_message
from flowfabric.contracts.executions import (
    CreateExecutionArgs,
    CreateExecutionResult,
    DeclaredPart,
    ExecutionDuplicate,
)
from flowfabric.contracts.limits import SAFE_INTEGER_MAX, TAGS_MAX
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.core.policies import EARLY as EARLY  # noqa: PLC0414 - it was defined here
from flowfabric.core.policies import with_early_parts
from flowfabric.engine.ids import StickyIds, execution_id_of
from flowfabric.engine.outages import may_pass
from flowfabric.errors import FlowFabricError, InvalidInput
from flowfabric.handlers import Handler, require_handler
from flowfabric.util import constants
from flowfabric.util.arguments import (
    amounts,
    delay_ms,
    instant_ms,
    milliseconds,
    names,
    refusal,
    require_known,
)

if TYPE_CHECKING:
    from flowfabric.engine.interface import AnyEngine, Clock


_STORED: Final = "execution_ids"
"""The detail of an error in a handler that has an id, or nothing, for each input of ``submit_many``."""

_ids = StickyIds()


class SubmitOptions(TypedDict, total=False):
    """What may be said about a submission. An option that is None, or absent, says nothing."""

    lane: str | None
    """Where it waits; the handler's lane when absent."""
    priority: int | None
    """0 to 9000; the handler's when absent."""
    idempotency_key: str | None
    """Submitting again with this key gives the same run; see ``key_window``. An empty one is none."""
    delay: timedelta | float | None
    """Seconds or timedelta before it may be claimed."""
    deadline: datetime | None
    """When it expires if it has not ended."""
    tags: dict[str, str] | None
    """Labels such as ``{"team.name": "media"}``."""
    policy: ExecutionPolicy | None
    """Wins over the handler's, part by part."""
    budgets: Sequence[str] | None
    """Names of budgets, instead of the handler's."""
    limits: Mapping[str, int] | None
    """How much it may spend together with its children, by dimension, instead of the handler's limits."""
    quota: str | None
    """The name of a quota policy, instead of the handler's."""
    quota_key: str | None
    """Each key has the quota's limits for itself; what the handler's ``quota_key`` gives when absent."""
    key_window: timedelta | float | None
    """How long after its end the run is found by its idempotency key: a day; ``math.inf`` is for ever."""
    execution_id: str | None
    """The id to use; minted when absent."""
    creator: str | None
    """Who submits, for the record."""


_RULES: Final[dict[str, tuple[type[Any], str]]] = {
    "lane": (str, "the name of a lane"),
    "priority": (int, "a whole number"),
    "idempotency_key": (str, "a str"),
    "tags": (dict, 'labels such as {"team.name": "media"}'),
    "quota": (str, "the name of a quota policy"),
    "quota_key": (str, "a str"),
    "execution_id": (str, "the id of an execution"),
    "creator": (str, "a name"),
}


def require_options(options: SubmitOptions) -> None:
    """Refuse options that there are not, and values that cannot be meant.

    Raises:
        TypeError: there is no such option.
        InvalidInput: a value is of another type, or an instant has no zone.
    """
    require_known(options, SubmitOptions.__annotations__)
    for name, value in options.items():
        kind, rule = _RULES.get(name, (object, ""))
        if value is not None and not isinstance(value, kind):
            raise refusal(name, value, rule)
    names(options.get("budgets"), "budgets")
    amounts(options.get("limits"), "limits")
    delay_ms(options.get("delay"))
    if _key_window_ms(options) is not None and not options.get("idempotency_key"):
        raise refusal("key_window", options.get("key_window"), "given together with an idempotency_key")
    instant_ms(options.get("deadline"), "deadline")


class Submissions:
    """Makes commands and runs for the handlers and the namespace of one app."""

    def __init__(
        self,
        handlers: Mapping[str, Handler[..., Any]],
        namespace: str,
        carried: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self._handlers = handlers
        self._carried = carried
        self._failed_batches = FailedBatches()
        self.namespace = namespace

    async def creations(
        self, clock: Clock, handler: Handler[..., Any] | str, inputs: Sequence[Any], options: SubmitOptions
    ) -> list[CreateExecutionArgs]:
        """The commands that submit some executions of one kind to the store.

        Raises:
            InvalidInput: an input is of another type than the handler takes, or an option is wrong.
            TypeError: there is no such option, or this is no handler.
            Unencodable: an input cannot be stored.
        """
        policy = delay_until = deadline = None
        if options:
            require_options(options)
            policy, deadline = _policy_of(options), instant_ms(options.get("deadline"), "deadline")
            if (wait_ms := delay_ms(options.get("delay"))) is not None:
                delay_until = await clock.now() + wait_ms
        known = self._known(handler)
        if known is not None and known.policy is not None:
            policy = with_early_parts(policy, known.policy)
        priority, execution_id = options.get("priority"), options.get("execution_id")
        declared_parts = parts_left_open(options.get("lane"), priority) if known is None else ()
        tags, carried = options.get("tags") or {}, self._carried()
        if carried and len(tags) + len(carried) <= TAGS_MAX:
            tags = {**carried, **tags}

        commands = []
        for value in inputs:
            payload, encoding = encode_message(value) if known is None else known.encode_input(value)
            quota_key = options.get("quota_key")
            if known is not None and quota_key is None:
                quota_key = known.quota_key_of(payload, encoding)
            if known is not None and quota_key and (policy is None or policy.quota_policy_id is None):
                raise refusal("quota_key", quota_key, "given together with a quota, here or at the handler")
            command = CreateExecutionArgs(
                execution_id=_ids.mint(quota_key) if execution_id is None else execution_id,
                namespace=self.namespace,
                lane_id=options.get("lane") or (known.lane if known else constants.DEFAULT_LANE),
                execution_kind=handler if isinstance(handler, str) else handler.kind,
                input_payload=payload,
                payload_encoding=encoding,
                priority=priority if priority is not None else (known.priority if known else 0),
                creator_identity=options.get("creator") or "",
                idempotency_key=options.get("idempotency_key"),
                tags=dict(tags),
                policy=policy,
                quota_key=quota_key or None,
                delay_until=delay_until,
                execution_deadline_at=deadline,
                declared_parts=declared_parts,
            )
            commands.append(command)
        return commands

    async def submit_many(
        self,
        engine: Callable[[], AnyEngine],
        handler: Handler[..., Any] | str,
        inputs: Sequence[Any],
        options: SubmitOptions,
    ) -> list[Run[Any]]:
        """Submit from outside a handler; see ``FlowFabric.submit_many``."""
        made = with_own_keys(await self.creations(engine(), handler, inputs, options))
        commands = self._failed_batches.resume(made)
        try:
            outcomes = await engine().execute_many(commands)
        except FlowFabricError as error:
            outcomes = [error] * len(commands)
        except BaseException:  # a cancellation or a timeout: some may be stored all the same
            self._failed_batches.remember(commands, commands)
            raise
        runs = [self.run(engine, handler, one) for one in outcomes if not isinstance(one, Exception)]
        if len(runs) == len(commands):
            return runs
        refusals = {index: one for index, one in enumerate(outcomes) if isinstance(one, Exception)}
        # A wrong input would fail every repetition, so the same call again is new work, as after a success.
        if any(may_pass(one) or not isinstance(one, InvalidInput) for one in refusals.values()):
            self._failed_batches.remember(commands, [commands[index] for index in refusals])
        raise _with_runs(refusals[min(refusals)], runs, list(refusals))

    async def submit_once(
        self,
        calls: RunCalls,
        engine: Callable[[], AnyEngine],
        handler: Handler[..., Any] | str,
        inputs: Sequence[Any],
        options: SubmitOptions,
        *,
        is_many: bool = False,
    ) -> list[Run[Any]]:
        """Submit from a handler, as one journalled call.

        Raises:
            FlowFabricError: the first refusal, if any, with the runs of the others.
        """

        async def create(sender: Sender) -> list[tuple[str, bool]]:
            commands = await self.creations(sender, handler, inputs, options)
            commands = with_own_keys(commands) if is_many else commands
            own_ids = [
                execution_id_of(sender.uuid(index), one.quota_key) for index, one in enumerate(commands)
            ]
            if options.get("execution_id") is None:
                commands = [
                    replace(one, execution_id=own) for one, own in zip(commands, own_ids, strict=True)
                ]
            found, outcomes = [], await sender.execute_many(commands)
            for outcome, own_id in zip(outcomes, own_ids, strict=True):
                if isinstance(outcome, FlowFabricError) and is_many:
                    # The journal keeps the details of an error, so later runs learn the same ids.
                    error = copy.copy(outcome)
                    ids = ("" if isinstance(one, Exception) else one.execution_id for one in outcomes)
                    error.details = {**error.details, _STORED: ",".join(ids)}
                    raise error
                if isinstance(outcome, Exception):
                    raise outcome
                # What this call has submitted before a crash is no duplicate.
                is_duplicate = isinstance(outcome, ExecutionDuplicate) and outcome.execution_id != own_id
                found.append((outcome.execution_id, is_duplicate))
            return found

        require_handler(handler)
        name = "submit", handler if isinstance(handler, str) else handler.kind
        arguments = inputs, options.get("idempotency_key")
        try:
            found = await calls.call(
                Sender(engine, self.namespace), name, create, list[tuple[str, bool]], arguments
            )
        except FlowFabricError as error:
            ids = error.details[_STORED].split(",") if _STORED in error.details else []
            if ids:
                error.runs = [self.run_of(engine, handler, one) for one in ids if one]
                error.unconfirmed = [index for index, one in enumerate(ids) if not one]
            raise
        return [self.run_of(engine, handler, one, duplicate=is_duplicate) for one, is_duplicate in found]

    def run(
        self,
        engine: Callable[[], AnyEngine],
        handler: Handler[..., Any] | str,
        outcome: CreateExecutionResult,
    ) -> Run[Any]:
        """The run that a submission has made or found."""
        return self.run_of(
            engine, handler, outcome.execution_id, duplicate=isinstance(outcome, ExecutionDuplicate)
        )

    def run_of(
        self,
        engine: Callable[[], AnyEngine],
        handler: Handler[..., Any] | str,
        execution_id: str,
        *,
        duplicate: bool = False,
    ) -> Run[Any]:
        """The run of an execution of this handler."""
        return Run(
            engine,
            execution_id,
            self.namespace,
            result_type=self.result_type(handler),
            duplicate=duplicate,
        )

    def require_child(self, handler: Handler[..., Any] | str, options: SubmitOptions) -> None:
        """Refuse what cannot be submitted as a child."""
        require_handler(handler)
        require_options(options)
        for name in ("idempotency_key", "execution_id", "key_window"):
            if (value := options.get(name)) is not None:
                raise refusal(name, value, "absent: a child is known by its place in its parent's handler")

    def result_type(self, handler: Handler[..., Any] | str) -> Any:
        """The type of a handler's results; Any for a kind that this app does not know."""
        known = self._known(handler)
        return Any if known is None else known.result_type

    def _known(self, handler: Handler[..., Any] | str) -> Handler[..., Any] | None:
        require_handler(handler)
        return self._handlers.get(handler) if isinstance(handler, str) else handler


def parts_left_open(lane: str | None, priority: int | None) -> tuple[DeclaredPart, ...]:
    """Return the parts that a submission by name takes from its declaration: all but explicit options."""
    return (
        DeclaredPart.INPUT,
        DeclaredPart.POLICY,
        *(() if lane else (DeclaredPart.LANE,)),
        *((DeclaredPart.PRIORITY,) if priority is None else ()),
    )


def require_options_for_many(options: SubmitOptions) -> None:
    """Refuse options that name one execution where many are submitted."""
    if "execution_id" in options:
        raise TypeError("an execution id names one execution; submit one by one")


def with_own_keys(commands: list[CreateExecutionArgs]) -> list[CreateExecutionArgs]:
    """Give each of many submissions that share an idempotency key its own: ``key/0``, ``key/1`` and so on."""
    if not commands or not (key := commands[0].idempotency_key):
        return commands
    return [replace(one, idempotency_key=f"{key}/{index}") for index, one in enumerate(commands)]


def _with_runs(refusal: Exception, runs: list[Run[Any]], unconfirmed: list[int]) -> Exception:
    """The error of a ``submit_many``. It is a copy, since other callers in a batch may get the same one."""
    if not isinstance(refusal, FlowFabricError):
        return refusal
    error = copy.copy(refusal).with_traceback(refusal.__traceback__)
    vars(error).update(vars(refusal), __notes__=[])
    error.__cause__, error.runs, error.unconfirmed = refusal.__cause__, runs, unconfirmed
    error.add_note(
        f"submit_many has stored {len(runs)} of {len(runs) + len(unconfirmed)} runs; see error.runs. "
        f"This error is that of input {unconfirmed[0]}."
    )
    return error


def _key_window_ms(options: SubmitOptions) -> int | None:
    window = options.get("key_window")
    return SAFE_INTEGER_MAX if window == math.inf else milliseconds(window, "key_window")


def _policy_of(options: SubmitOptions) -> ExecutionPolicy | None:
    """The policy of a submission, with what its other options add."""
    own, budgets, limits = options.get("policy"), options.get("budgets"), options.get("limits")
    parts = {
        "limits": None if limits is None else dict(limits),
        "budget_ids": None if budgets is None else names(budgets, "budgets"),
        "quota_policy_id": options.get("quota") or None,
        "dedup_window_ms": _key_window_ms(options),
    }
    found = {name: part for name, part in parts.items() if part is not None}
    return replace(own or ExecutionPolicy(), **found) if found else own
