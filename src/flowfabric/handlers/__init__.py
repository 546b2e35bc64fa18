"""Handlers: the functions that do the work, with what their decorator says about them."""

from __future__ import annotations

import functools
import inspect
import logging
import typing
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterable, Mapping
from datetime import timedelta
from typing import Any, ClassVar, Final, Generic, ParamSpec, TypeVar
from uuid import UUID

import msgspec

from flowfabric.codec import Undecodable, decode_accepted, decode_value, encode_value, require_type
from flowfabric.codec.schemas import declared_schemas
from flowfabric.codec.type_hints import (
    annotations_of,
    function_scope,
    resolve,
    signature_of,
    without_metadata,
)
from flowfabric.contracts.limits import RETRIES_DEFAULT
from flowfabric.contracts.policy import (
    Backoff,
    ExecutionPolicy,
    ExponentialBackoff,
    RetryPolicy,
    RoutingRequirements,
    StreamPolicy,
    TimeoutPolicy,
    check_capabilities,
    policy_from_builtins,
)
from flowfabric.contracts.schedules import ScheduleTiming
from flowfabric.errors import InvalidInput
from flowfabric.handlers.dependencies import dependencies_of, written_function
from flowfabric.handlers.exceptions import Fatal
from flowfabric.util.arguments import amounts, milliseconds, names, refusal

__all__ = ["RETRIES_DEFAULT", "Handler", "P", "R", "handler_policy", "milliseconds", "require_handler"]

P = ParamSpec("P")
R = TypeVar("R")

_NO_INPUT: Final = (b"null", b"", b"{}")
"""What clients send for a handler that takes no input."""

log = logging.getLogger("flowfabric.worker")


class TaskParameter:
    """The base of ``Task`` and ``SyncTask``, by which a handler's first parameter is recognised."""

    _is_async: ClassVar[bool]


class Handler(Generic[P, R]):
    """A function that does the work of one execution kind. Calling it calls the function.

    ``R`` is what a run of it results in: for ``async def`` what the awaited call returns.

    Raises:
        TypeError: the function cannot be a handler, or a type of it can never be read; the message says
            what to change.
    """

    def __init__(
        self,
        function: Callable[P, Any],
        *,
        kind: str,
        lane: str,
        priority: int,
        policy: ExecutionPolicy | None,
        version: int | None = None,
        quota_key: Callable[[Any], str | int | UUID | None] | None = None,
        schedule: ScheduleTiming | None = None,
        process: bool = False,
        retry_on: tuple[str | type[Exception], ...] = (),
    ) -> None:
        self.function = function
        self.kind = kind
        self.lane = lane
        self.priority = priority
        self.policy = policy
        self.version = version
        self.quota_key = quota_key
        self.schedule = schedule
        self.process = process
        self.retried_classes = tuple(one for one in retry_on if not isinstance(one, str))
        self.dependencies = dependencies_of(function)
        self.is_async = _is_async(function)
        self.takes_task, parameter, others = _parameters(function, self.dependencies, is_async=self.is_async)
        if process and self.takes_task:
            raise TypeError(
                f"{kind!r} cannot hold a task in another process; leave process=True out here, and "
                "write task.with_options(process=True).step(...) for the part that computes"
            )
        if process and "<" in getattr(function, "__qualname__", ""):
            raise TypeError(f"another process cannot import {kind!r}; define it at the top of a module")
        self.takes_input = parameter is not None
        self.input_type = Any if parameter is None else _type_of(function, parameter.name)
        self._options = others if parameter is None else ()
        """Parameters that a submitter may expect an input to fill, and that none does."""
        self._has_warned = False
        self.has_default = parameter is not None and parameter.default is not parameter.empty
        self.result_type = _type_of(function, "return")
        if typing.get_origin(self.result_type) in (Awaitable, Coroutine):
            self.result_type = typing.get_args(self.result_type)[-1]
        if self.takes_input and not self.has_default:
            require_type(self.input_type, f"the input of handler {kind!r}")
        require_type(self.result_type, f"the result of handler {kind!r}")
        if schedule is not None:
            try:
                self.encode_input(None)
            except InvalidInput:
                raise TypeError(
                    f"schedule= gives {kind!r} no input; give its input a default, or use ff.create_schedule"
                ) from None
        self.__doc__ = function.__doc__
        self.__name__ = getattr(function, "__name__", kind)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Call the function itself, outside of any execution; for tests."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<Handler {self.kind!r} on lane {self.lane!r}>"

    @property
    def refuses_input(self) -> bool:
        """Whether it has parameters, and none of them takes an input. Without any, an input is ignored."""
        return bool(self._options)

    def quota_key_of(self, payload: bytes, encoding: str) -> str | None:
        """The quota key of an encoded input. The key's function gets what the handler will get.

        Raises:
            InvalidInput: the function has returned something that is no key.
        """
        if self.quota_key is None or (self.has_default and payload == b"null"):
            return None
        key: object = self.quota_key(decode_value(payload, encoding, self.input_type))
        if key is not None and not isinstance(key, (str, int, UUID)):
            raise refusal("quota_key", key, "its function returns a str, an int, a UUID or None")
        return None if key is None else str(key)

    def bound(self, arguments: Iterable[Any], provided: Mapping[str, Any]) -> functools.partial[Any]:
        """The function with its task and its input, and with its dependencies wherever they stand."""
        positional, named = list(arguments), dict(provided)
        for index, name in enumerate(signature_of(self.function).parameters if named else ()):
            if name in named and index < len(positional):
                positional.insert(index, named.pop(name))
        return functools.partial(self.function, *positional, **named)

    def encode_input(self, value: Any) -> tuple[bytes, str]:
        """The bytes of an input and their encoding; what this handler could not read is refused.

        Raises:
            InvalidInput: it is of another type, or meant for parameters that an input does not fill.
            Unencodable: it cannot be stored, or a part of it would be lost.
        """
        try:
            if self.takes_input and not (value is None and self.has_default):
                return encode_value(value, self.input_type)
            payload, encoding = encode_value(value)
            self.decode_input(payload, encoding, has_begun=False)
        except Undecodable as error:
            raise InvalidInput(field="input", rule=f"handler {self.kind!r} cannot take it: {error}") from None
        return payload, encoding

    def decode_input(self, payload: bytes, encoding: str | None, *, has_begun: bool) -> list[Any]:
        """The input as a list of arguments: empty if the handler takes none, or its default applies.

        Args:
            payload: the encoded input.
            encoding: its encoding.
            has_begun: whether an earlier run has accepted it. No validator stops work half-way.

        Raises:
            Undecodable: it is of another type, or meant for parameters that an input does not fill.
        """
        if self.takes_input:
            if self.has_default and payload == b"null":
                return []
            return [(decode_accepted if has_begun else decode_value)(payload, encoding, self.input_type)]
        if payload in _NO_INPUT or has_begun:
            return []
        if self._options:
            raise Undecodable(
                f"an input does not fill {', '.join(self._options)}; "
                "take one positional parameter, such as a dataclass with these fields"
            )
        if not self._has_warned:
            self._has_warned = True
            log.warning("handler %r takes no input, so the one that it was given is ignored", self.kind)
        return []


def require_handler(handler: Any) -> None:
    """Refuse what is neither a handler nor the name of one."""
    if not isinstance(handler, (Handler, str)):
        raise TypeError(
            f"{handler!r} is no handler: write @ff.handler above its function, or give the name of its kind"
        )


def _is_async(function: Callable[..., Any]) -> bool:
    candidates = (function, type(function).__call__, inspect.unwrap(function))
    if any(map(inspect.isgeneratorfunction, candidates)) or any(map(inspect.isasyncgenfunction, candidates)):
        raise TypeError("a handler cannot yield: it returns its result, and emits frames with task.emit")
    return any(map(inspect.iscoroutinefunction, candidates))


def _parameters(
    function: Callable[..., Any], dependencies: Container[str], *, is_async: bool
) -> tuple[bool, inspect.Parameter | None, tuple[str, ...]]:
    """Whether the first parameter is the task, the parameter for the input, and those that nothing fills."""
    parameters = [p for p in signature_of(function).parameters.values() if p.name not in dependencies]
    takes_task = bool(parameters) and _is_task(function, parameters[0], is_async=is_async)
    rest = parameters[1:] if takes_task else parameters
    taken = [p for p in rest if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    required = [
        p.name for p in rest if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
    ]
    if len(required) > 1 or set(required) - {p.name for p in taken}:
        names = ", ".join(required)
        raise TypeError(
            f"a handler takes a task and one positional input, got {names}; join them in one dataclass"
        )
    filled = {*getattr(function, "keywords", ()), *(p.name for p in taken[:1])}
    return takes_task, taken[0] if taken else None, tuple(p.name for p in rest if p.name not in filled)


def _is_task(function: Callable[..., Any], parameter: inspect.Parameter, *, is_async: bool) -> bool:
    is_positional = parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    hint = _type_of(function, parameter.name, None) if is_positional else None
    if not (isinstance(hint, type) and issubclass(hint, TaskParameter)):
        return hint is None and parameter.name == "task"
    if hint._is_async is not is_async:  # noqa: SLF001 - it is hidden from handlers, not from this module
        wanted = "an async handler holds a Task" if is_async else "a plain handler holds a SyncTask"
        raise TypeError(f"{wanted}, not a {hint.__name__}")
    return True


def _type_of(function: Callable[..., Any], name: str, default: Any = Any) -> Any:
    """The type of one parameter, or of the result. Other annotations may use any names."""
    written = written_function(function)
    annotations = annotations_of(written) or annotations_of(inspect.unwrap(written))
    if name not in annotations:
        return default
    try:
        return without_metadata(resolve(annotations[name], function_scope(written)))
    except NameError as error:
        raise TypeError(
            f"the types of {getattr(function, '__name__', function)!r} cannot be resolved ({error}); "
            "define or import them at module level, above the handler"
        ) from error


def retry_conditions(retry_on: Iterable[str | type[Exception]] | None) -> tuple[str | type[Exception], ...]:
    """Check the option ``retry_on``.

    Raises:
        InvalidInput: it is not a list of categories and exception classes, or it names ``Fatal``.
    """
    rule = "a list of categories and exception classes, such as ['busy', ConnectionError]"
    if isinstance(retry_on, (str, bytes)) or not isinstance(retry_on, Iterable | None):
        raise refusal("retry_on", retry_on, rule)
    found = tuple(retry_on or ())
    for one in found:
        if not (isinstance(one, str) or (inspect.isclass(one) and issubclass(one, Exception))):
            raise refusal("retry_on", one, rule)
        if inspect.isclass(one) and issubclass(one, Fatal):
            raise refusal("retry_on", one, "not Fatal or a subclass of it, which are never retried")
    return found


def handler_policy(
    *,
    retries: int | None = None,
    backoff: Backoff | None = None,
    retry_on: Iterable[str | type[Exception]] = (),
    timeout: timedelta | float | None = None,
    deadline: timedelta | float | None = None,
    capabilities: Iterable[str] = (),
    signals: Mapping[str, Any] | Iterable[str] | None = None,
    budgets: Iterable[str] = (),
    quota: str | None = None,
    limits: Mapping[str, int] | None = None,
    max_frames: int | None = None,
) -> ExecutionPolicy | None:
    """Make the policy that a handler's decorator describes; None if it describes none.

    Raises:
        InvalidInput: a value breaks a rule.
    """
    required = check_capabilities(frozenset(names(capabilities, "capabilities")))
    # A policy outlives deployments, so a class is stored without its module, which may change.
    categories = tuple(one if isinstance(one, str) else one.__name__ for one in retry_conditions(retry_on))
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
    )
    return None if policy == ExecutionPolicy() else policy_from_builtins(msgspec.to_builtins(policy))
