"""``Handler``, a registered function with the options of its decorator, and ``BoundCall``, a call of it."""

import functools
import inspect
import math
import typing
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Protocol, overload

import msgspec

from flowfabric.codec import Undecodable, decode_value, encode_message, require_type
from flowfabric.codec.schemas import declared_schemas
from flowfabric.codec.type_hints import signature_of
from flowfabric.contracts.ids import Name
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.limits import RETRIES_DEFAULT
from flowfabric.contracts.overlap import OverlapPolicy, require_one_place, with_size_at_most
from flowfabric.contracts.policy import (
    Backoff,
    ExecutionPolicy,
    ExponentialBackoff,
    FailureHook,
    FixedBackoff,
    RetryPolicy,
    RoutingRequirements,
    StreamPolicy,
    TimeoutPolicy,
    check_capabilities,
    policy_from_builtins,
)
from flowfabric.contracts.schedules import ScheduleTiming
from flowfabric.core.payloads.input_bindings import NO_INPUT, TAKES_NO_INPUT
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.errors import InvalidInput
from flowfabric.handlers.backoff import warn_if_cut
from flowfabric.handlers.dependencies import dependencies_of
from flowfabric.handlers.error_conditions import retry_conditions
from flowfabric.handlers.failures import Failure
from flowfabric.handlers.key_functions import (
    KeyFunction,
    KeyOption,
    computed_key,
    handler_lock,
    lock_name,
)
from flowfabric.handlers.origins import origin_of
from flowfabric.handlers.overlap import is_queued
from flowfabric.handlers.parameters import Parameters
from flowfabric.handlers.signatures import TaskParameter, type_of
from flowfabric.reruns.branches import active_branch
from flowfabric.util.arguments import amounts, milliseconds, names, refusal, require

__all__ = [
    "RETRIES_DEFAULT",
    "BoundCall",
    "Handler",
    "handler_policy",
    "milliseconds",
    "require_handler",
]

_FAILURE_TYPES = (Failure, Any, object, dict)


if TYPE_CHECKING:

    class _WithFirst[First, **P, Result](Protocol):
        """A handler, seen as its first parameter, its other parameters and its result."""

        def __call__(self, first: First, /, *args: P.args, **kwargs: P.kwargs) -> object: ...

        def _result(self) -> Result: ...

    class _AnyValue:
        """A type that only a parameter annotated ``Any`` or ``object`` accepts, which may not be the task."""

    class _BindMethod:
        """The static type of ``Handler.bind``: the function's parameters without the task.

        Overloads of the method itself would accept a call if any of them did. Overloads of the decorator
        would make the whole handler ``Any`` if a parameter's type contains ``Any``.
        """

        @overload
        def __get__[R](
            self, handler: _WithFirst[_AnyValue, ..., R], _: object
        ) -> Callable[..., BoundCall[R]]: ...

        @overload
        def __get__[T: TaskParameter, **P, R](
            self, handler: _WithFirst[T, P, R], _: object
        ) -> Callable[P, BoundCall[R]]: ...

        @overload
        def __get__[**P, R](self, handler: Handler[P, R], _: object) -> Callable[P, BoundCall[R]]: ...

        def __get__(self, handler: Any, _: object) -> Any: ...


class Handler[**P, R]:
    """A function that is registered under a handler name. Calling the handler calls the function.

    ``R`` is the result type of its runs. For an ``async def``, that is the type of the awaited result.

    Raises:
        TypeError: the function's signature is not valid for a handler, or its input or result type cannot be
            decoded.
    """

    is_interactive = False
    """Whether this handler was typed into a notebook or at a prompt."""
    adds_lane = True
    """Whether a worker without a list of lanes serves this handler's. An extension may choose them itself."""
    slot_group = ""
    """A name that lets several handlers share one ``per_worker`` limit."""
    is_prefetched = False
    """Whether its runs may be claimed ahead of that limit, which must then be the size of a process pool."""
    spacing_s = 0.0
    """The least time between two of this handler's claims by one worker. It needs ``per_worker``."""

    def __init__(
        self,
        function: Callable[P, Any],
        *,
        kind: str,
        lane: str,
        priority: int,
        policy: ExecutionPolicy | None,
        version: int | None = None,
        quota_key: KeyOption | None = None,
        schedule: ScheduleTiming | None = None,
        process: bool = False,
        resident: bool | None = None,
        retry_on: tuple[str | type[Exception], ...] = (),
        lock: str | KeyOption | None = None,
        overlap: OverlapPolicy | None = None,
        store_logs: bool | None = None,
        strict: bool | None = None,
        give_up_on: tuple[str | type[Exception], ...] = (),
        places: int = 1,
        stay_ms: int = 0,
        per_worker: int | None = None,
    ) -> None:
        self.function = function
        self.origin = origin_of(function)
        self.kind = kind
        self.lane = lane
        self.priority = priority
        self.policy = policy
        self.version = version
        self.quota_key = quota_key
        self.schedule = schedule
        self.process = process
        self.resident, self.stay_ms, self.per_worker = resident, stay_ms, per_worker
        self.store_logs = store_logs
        self.strict = strict
        self.give_up_on = give_up_on
        self.retried_classes = tuple(condition for condition in retry_on if not isinstance(condition, str))
        self.dependencies = dependencies_of(function)
        self.is_async = _is_async(function)
        self.parameters = Parameters(function, kind, self.dependencies, is_async=self.is_async)
        self.takes_task = self.parameters.takes_task
        if process and self.takes_task:
            raise TypeError(
                f"handler {kind!r} cannot take a task parameter when it runs in another process. Remove "
                "process=True from the handler, and use task.with_options(process=True).step(...) for the "
                "CPU-bound part"
            )
        if process and "<" in getattr(function, "__qualname__", ""):
            raise TypeError(
                f"handler {kind!r} has process=True, but another process cannot import its function. Define "
                "the function at the top of a module"
            )
        self.computed_quota_key = (
            None if quota_key is None else computed_key("quota_key", quota_key, self.parameters)
        )
        self.lock = handler_lock(lock, kind, self.parameters)
        self.computes_lock = lock is not None and not isinstance(lock, str)
        self.overlap = None if is_queued(overlap) else with_size_at_most(overlap, self.parameters.max_items)
        if self.overlap is not None and lock is None:
            rule = "given together with lock=, which says which runs overlap"
            raise refusal("overlap", str(self.overlap.action), rule, rule_is="condition")
        self.places = places
        if places > 1 and lock is None:
            rule = "given together with lock=, which says which runs share the places"
            raise refusal("places", places, rule, rule_is="condition")
        if self.overlap is not None:
            require_one_place(places)
        self.require_fit_for(self.overlap)
        self.result_type = type_of(function, "return")
        if typing.get_origin(self.result_type) in (Awaitable, Coroutine):
            self.result_type = typing.get_args(self.result_type)[-1]
        require_type(self.result_type, f"the result of handler {kind!r}")
        if schedule is not None:
            try:
                self.encode_input(None)
            except InvalidInput:
                raise TypeError(
                    f"handler {kind!r} requires an input, but schedule= gives it no input. Add a default "
                    "value to each parameter, or use ff.create_schedule to pass an input"
                ) from None
        self.__doc__ = function.__doc__
        self.revision = ""
        """A random id if this handler has replaced another in an interactive session."""
        self.__name__ = getattr(function, "__name__", kind)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Call the function directly, outside any execution. This is meant for tests."""
        if self.parameters.fields:
            call = signature_of(self.function).bind_partial(*args, **kwargs)
            call.arguments.update(self.parameters.with_field_defaults(call.arguments))
            call.apply_defaults()
            return self.function(*call.args, **call.kwargs)
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<Handler {self.kind!r} on lane {self.lane!r}>"

    if TYPE_CHECKING:
        bind = _BindMethod()

        def _signature(self) -> Callable[P, object]: ...

        def _result(self) -> R: ...

    else:

        def bind(self, /, *args: Any, **kwargs: Any) -> BoundCall[R]:
            """Return a call of this handler, to pass wherever a handler and its input are accepted.

            Give the function's arguments, except its task and its dependencies. Nothing is submitted yet.
            Mypy does not check them if the handler takes a task and a parameter's type contains ``Any``.

            Raises:
                InvalidInput: an argument is missing, unknown or of the wrong type.
                Unencodable: an argument cannot be stored, or part of it would be lost.
            """
            return BoundCall(self, args, kwargs)

    def quota_key_of(
        self, payload: bytes, encoding: str, binding: InputBinding | None = None, *, has_begun: bool = False
    ) -> str | None:
        """Return the quota key for an encoded input. The key function receives the decoded arguments.

        Raises:
            InvalidInput: the key function did not return a str, an int, a UUID or None.
        """
        function, parameters = self.computed_quota_key, self.parameters
        is_omitted = payload == b"null" and parameters.single is not None and not parameters.required
        if function is None or (is_omitted and isinstance(function, KeyFunction) and function.takes_first):
            return None
        return function.key_of(payload, encoding, binding, has_begun=has_begun)

    def require_fit_for(self, overlap: OverlapPolicy | None) -> None:
        """Raise ``InvalidInput`` if the policy is a batch, but the handler does not take one list."""
        if overlap is None or not overlap.size:
            return
        with suppress(Undecodable):
            if self.parameters.single is not None:
                decode_value(b"[]", "json", self.parameters.type_of(self.parameters.single))
                return
        raise refusal(
            "overlap",
            "Batch",
            f"used with a handler that takes one list, unlike {self.kind!r}",
            rule_is="condition",
        )

    def lock_of(
        self,
        payload: bytes,
        encoding: str | None,
        binding: InputBinding | None = None,
        *,
        has_begun: bool = False,
    ) -> str | None:
        """Return the name of the lock for an encoded input, or None if it needs no lock.

        Raises:
            InvalidInput: the lock function did not return a valid name or None.
        """
        if self.lock is None or isinstance(self.lock, str):
            return self.lock
        return lock_name(self.lock.key_of(payload, encoding, binding, has_begun=has_begun))

    def bound(self, arguments: Iterable[Any], provided: Mapping[str, Any]) -> functools.partial[Any]:
        """Return the function with its task, input and dependencies bound to the right parameters."""
        positional, named = list(arguments), dict(provided)
        for index, name in enumerate(signature_of(self.function).parameters if named else ()):
            if name in named and index < len(positional):
                positional.insert(index, named.pop(name))
        return functools.partial(self.function, *positional, **named)

    def encode_input(self, value: Any, *, may_be_ignored: bool = False) -> tuple[bytes, str]:
        """Validate and encode a plain input or a bound call, and return its bytes and their encoding.

        With ``may_be_ignored``, a handler without parameters accepts any input.

        Raises:
            InvalidInput: the input does not fit the handler's parameters.
            Unencodable: the input cannot be stored, or part of it would be lost.
        """
        try:
            encoded = value.encoded(self.kind) if type(value) is BoundCall else self.parameters.encode(value)
        except Undecodable as error:
            raise _misfit(self.kind, error) from None
        if self.parameters.is_empty and not (may_be_ignored or encoded[0] in NO_INPUT):
            raise _misfit(self.kind, Undecodable(TAKES_NO_INPUT))
        return encoded


class BoundCall[R]:
    """A handler together with its arguments, as returned by ``Handler.bind``.

    Attributes:
        handler: the handler.
        arguments: the arguments that were given, by name.
    """

    __slots__ = ("_encoded", "_is_by_name", "arguments", "handler")

    def __init__(self, handler: Handler[..., R], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.handler, self._is_by_name = handler, not args
        try:
            self.arguments = handler.parameters.bind(args, kwargs)
        except Undecodable as error:
            raise _misfit(handler.kind, error) from None
        self._encoded: tuple[bytes, str] | Exception
        try:
            self._encoded = handler.parameters.encode_call(self.arguments)
        except Exception as error:  # noqa: BLE001 - raised by `encoded`
            self._encoded = _misfit(handler.kind, error) if isinstance(error, Undecodable) else error
        # A handler binds again in every re-run, when a validator may reject a value that it has accepted
        # before. So there the error is raised only by the submission, whose outcome is journalled.
        if active_branch.get() is None:
            self.encoded()

    def __repr__(self) -> str:
        return f"<BoundCall {self.handler.kind}({', '.join(self.arguments)})>"

    def encoded(self, kind: str | None = None) -> tuple[bytes, str]:
        """Return the bytes and the encoding of the input, for a submission of ``kind`` if that is given.

        Raises:
            InvalidInput: the call belongs to another handler, or an argument has the wrong type.
            Unencodable: an argument cannot be stored.
        """
        if kind not in (None, self.handler.kind):
            raise refusal("input", self, f"a call of the handler {kind!r}")
        if isinstance(self._encoded, Exception):
            raise self._encoded
        return self._encoded


class NamedArguments:
    """A JSON object of arguments by name: the bound call of a document or a command line.

    Raises:
        InvalidInput: the JSON is not an object.
    """

    def __init__(self, data: bytes) -> None:
        if data.lstrip()[:1] != b"{":
            raise InvalidInput(field="arguments", rule="a JSON object with a member for each argument")
        self.data = data


type Target[R] = Handler[..., R] | BoundCall[R]
"""A handler, or a call of a handler."""


def unbound[R](target: Target[R] | str, value: Any) -> tuple[Handler[..., R] | str, Any]:
    """Return the handler and the input of a submission. A bound call is its own input.

    Raises:
        TypeError: there is both a bound call and an input.
    """
    if not isinstance(target, BoundCall):
        return target, value
    if value is not None:
        raise TypeError(
            f"{target!r} already has its arguments; pass the input to bind, and options by keyword"
        )
    return target.handler, target


def input_name_of(value: Any) -> str:
    """Return the name of a bound call's only argument if it was given by name, but is stored without one."""
    is_named = type(value) is BoundCall and value._is_by_name  # noqa: SLF001 - no part of the public class
    return (
        next(iter(value.arguments), "")
        if is_named and value.handler.parameters.is_plain(value.arguments)
        else ""
    )


def positional_names_of(handler: Handler[..., Any] | None, value: Any) -> tuple[str, ...] | None:
    """Return a submission's ``positional_names``. A bound call knows its handler."""
    if handler is None and isinstance(value, BoundCall):
        handler = value.handler
    if handler is None or handler.parameters.single is not None or handler.parameters.is_empty:
        return None
    return tuple(handler.parameters.positional)


def encode_by_name(kind: str | None, value: Any) -> tuple[bytes, str]:
    """Encode a plain input or a bound call without having the handler. ``kind`` is None if it is unknown."""
    if type(value) is NamedArguments:
        return value.data, ARGUMENTS
    return value.encoded(kind) if isinstance(value, BoundCall) else encode_message(value)


def _misfit(kind: str, error: Undecodable) -> InvalidInput:
    return InvalidInput(field="input", rule=f"handler {kind!r} cannot take it: {error}", rule_is="problem")


def require_handler(handler: Any) -> None:
    """Raise ``TypeError`` unless the argument is a handler or the name of a kind."""
    if isinstance(handler, BoundCall):
        raise TypeError(f"{handler!r} is one call; pass its handler here, and the calls as the items")
    if not isinstance(handler, (Handler, str)):
        raise TypeError(
            f"{handler!r} is not a handler: decorate the function with @ff.handler, or pass a handler name"
        )


def _is_async(function: Callable[..., Any]) -> bool:
    candidates = (function, type(function).__call__, inspect.unwrap(function))
    if any(map(inspect.isgeneratorfunction, candidates)) or any(map(inspect.isasyncgenfunction, candidates)):
        raise TypeError(
            "a handler cannot yield. Return the result instead, and use task.emit to stream output"
        )
    return any(map(inspect.iscoroutinefunction, candidates))


def failure_hook(hook: object) -> FailureHook | None:
    """Validate the ``on_failure`` option and return it as a part of a policy.

    Raises:
        InvalidInput: the option is neither a handler that takes a ``Failure`` nor the name of a kind.
    """
    if hook is None:
        return None
    if not isinstance(hook, Handler):
        require(hook, Name, "on_failure", "a registered handler, or the name of its kind")
        return FailureHook(kind=str(hook))
    single = hook.parameters.single
    expected = None if single is None else hook.parameters.type_of(single)
    if not hook.parameters.is_empty and (typing.get_origin(expected) or expected) not in _FAILURE_TYPES:
        raise refusal("on_failure", hook.kind, "a handler whose input is one Failure, such as Failure[int]")
    hook.parameters.is_hook = True
    return FailureHook(kind=hook.kind, lane_id=hook.lane)


def handler_policy(
    *,
    retries: int | None = None,
    backoff: Backoff | timedelta | float | None = None,
    retry_on: Iterable[str | type[Exception]] = (),
    timeout: timedelta | float | None = None,
    deadline: timedelta | float | None = None,
    capabilities: Iterable[str] = (),
    signals: Mapping[str, Any] | Iterable[str] | None = None,
    budgets: Iterable[str] = (),
    quota: str | None = None,
    limits: Mapping[str, int] | None = None,
    max_frames: int | None = None,
    on_failure: Handler[..., Any] | str | None = None,
) -> ExecutionPolicy | None:
    """Build the policy that a handler's decorator options describe, or return None if none of them is set.

    Raises:
        InvalidInput: an option is invalid.
    """
    required = check_capabilities(frozenset(names(capabilities, "capabilities")))
    # A policy outlives deployments, so an exception class is stored without its module, which may change.
    categories = tuple(
        condition if isinstance(condition, str) else condition.__name__
        for condition in retry_conditions(retry_on)
    )
    if backoff is not None and not isinstance(backoff, (ExponentialBackoff, FixedBackoff)):
        backoff = FixedBackoff(delay_ms=milliseconds(backoff, "backoff") or 0)
    if retries == math.inf:
        raise refusal("retries", retries, "a whole number; only a step may have unlimited retries")
    wants_retry = retries is not None or backoff is not None or bool(categories)
    policy = ExecutionPolicy(
        retry_policy=RetryPolicy(
            max_retries=RETRIES_DEFAULT if retries is None else retries,
            backoff=backoff or ExponentialBackoff(jitter=True),
            retryable_categories=categories,
        )
        if wants_retry
        else None,
        timeout_policy=TimeoutPolicy(
            attempt_timeout_ms=milliseconds(timeout, "timeout", may_be_zero=False),
            execution_deadline_ms=milliseconds(deadline, "deadline", may_be_zero=False),
        )
        if timeout is not None or deadline is not None
        else None,
        routing_requirements=RoutingRequirements(required_capabilities=required) if required else None,
        signal_schemas=declared_schemas(signals),
        budget_ids=names(budgets, "budgets") or None,
        quota_policy_id=quota,
        limits=amounts(limits, "limits") or None,
        stream_policy=None if max_frames is None else StreamPolicy(retention_maxlen=max_frames),
        on_failure=failure_hook(on_failure),
    )
    checked = None if policy == ExecutionPolicy() else policy_from_builtins(msgspec.to_builtins(policy))
    warn_if_cut(backoff)
    return checked
