"""``Handler``: a registered function together with the options of its decorator."""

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
from flowfabric.handlers.dependencies import dependencies_of, underlying_function
from flowfabric.handlers.exceptions import Fatal
from flowfabric.util.arguments import amounts, milliseconds, names, refusal

__all__ = ["RETRIES_DEFAULT", "Handler", "P", "R", "handler_policy", "milliseconds", "require_handler"]

P = ParamSpec("P")
R = TypeVar("R")

_NO_INPUT: Final = (b"null", b"", b"{}")
"""The payloads that mean "no input", which clients send to a handler that takes none."""

log = logging.getLogger("flowfabric.worker")


class TaskParameter:
    """The base class of ``Task`` and ``SyncTask``, used to recognise a handler's task parameter."""

    _is_async: ClassVar[bool]


class Handler(Generic[P, R]):
    """A function registered to run the executions of one kind. Calling the handler calls the function.

    ``R`` is the result type of its runs. For an ``async def``, that is the type of the awaited result.

    Raises:
        TypeError: the function's signature is not valid for a handler, or its input or result type cannot be
            decoded.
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
        resident: bool | None = None,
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
        self.resident = resident
        self.retried_classes = tuple(condition for condition in retry_on if not isinstance(condition, str))
        self.dependencies = dependencies_of(function)
        self.is_async = _is_async(function)
        self.takes_task, parameter, others = _parameters(function, self.dependencies, is_async=self.is_async)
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
        self.takes_input = parameter is not None
        self.input_type = Any if parameter is None else _type_of(function, parameter.name)
        self._options = others if parameter is None else ()
        """The names of the function's parameters, or an empty tuple if the function has an input parameter.

        The names are kept for an error message, since a submitter might wrongly expect the input to fill
        these parameters.
        """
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
                    f"handler {kind!r} requires an input, but schedule= gives it no input. Add a default "
                    "value to the input parameter, or use ff.create_schedule to pass an input"
                ) from None
        self.__doc__ = function.__doc__
        self.__name__ = getattr(function, "__name__", kind)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Call the function directly, outside any execution. This is meant for tests."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<Handler {self.kind!r} on lane {self.lane!r}>"

    @property
    def refuses_input(self) -> bool:
        """Whether the handler refuses any input, because it has parameters but none of them takes the input.

        A function without any parameters ignores an input instead of refusing it.
        """
        return bool(self._options)

    def quota_key_of(self, payload: bytes, encoding: str) -> str | None:
        """Return the quota key for an encoded input. The key function receives the decoded input.

        Raises:
            InvalidInput: the key function did not return a str, an int, a UUID or None.
        """
        if self.quota_key is None or (self.has_default and payload == b"null"):
            return None
        key: object = self.quota_key(decode_value(payload, encoding, self.input_type))
        if key is not None and not isinstance(key, (str, int, UUID)):
            raise refusal("quota_key", key, "its function returns a str, an int, a UUID or None")
        return None if key is None else str(key)

    def bound(self, arguments: Iterable[Any], provided: Mapping[str, Any]) -> functools.partial[Any]:
        """Return the function with its task, input and dependencies bound to the right parameters."""
        positional, named = list(arguments), dict(provided)
        for index, name in enumerate(signature_of(self.function).parameters if named else ()):
            if name in named and index < len(positional):
                positional.insert(index, named.pop(name))
        return functools.partial(self.function, *positional, **named)

    def encode_input(self, value: Any) -> tuple[bytes, str]:
        """Validate and encode an input, and return its bytes and their encoding.

        Raises:
            InvalidInput: the input has the wrong type, or the handler has no parameter that can take it.
            Unencodable: the input cannot be stored, or part of it would be lost.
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
        """Decode an input into a list of arguments for the function.

        The list is empty if the function takes no input, or if the input parameter's default applies.

        Args:
            payload: the encoded input.
            encoding: the payload's encoding.
            has_begun: whether an earlier run has already accepted the input. If so, the input type's
                validators cannot reject the input, so that the execution is not stopped half-way.

        Raises:
            Undecodable: the input has the wrong type, or the handler has no parameter that can take it.
        """
        if self.takes_input:
            if self.has_default and payload == b"null":
                return []
            return [(decode_accepted if has_begun else decode_value)(payload, encoding, self.input_type)]
        if payload in _NO_INPUT or has_begun:
            return []
        if self._options:
            raise Undecodable(
                f"an input does not fill {', '.join(self._options)}, because it is passed only to a "
                "positional parameter. Give the handler one positional parameter, such as a dataclass with "
                "these fields"
            )
        if not self._has_warned:
            self._has_warned = True
            log.warning("handler %r takes no input, so the submitted input is ignored", self.kind)
        return []


def require_handler(handler: Any) -> None:
    """Raise ``TypeError`` unless the argument is a handler or the name of a kind."""
    if not isinstance(handler, (Handler, str)):
        raise TypeError(
            f"{handler!r} is not a handler: decorate the function with @ff.handler, or pass a kind name"
        )


def _is_async(function: Callable[..., Any]) -> bool:
    candidates = (function, type(function).__call__, inspect.unwrap(function))
    if any(map(inspect.isgeneratorfunction, candidates)) or any(map(inspect.isasyncgenfunction, candidates)):
        raise TypeError(
            "a handler cannot yield. Return the result instead, and use task.emit to stream output"
        )
    return any(map(inspect.iscoroutinefunction, candidates))


def _parameters(
    function: Callable[..., Any], dependencies: Container[str], *, is_async: bool
) -> tuple[bool, inspect.Parameter | None, tuple[str, ...]]:
    """Classify the parameters of a handler function.

    Return whether the function takes a task, the parameter that receives the input, and the names of the
    parameters that receive no argument.
    """
    parameters = [p for p in signature_of(function).parameters.values() if p.name not in dependencies]
    takes_task = bool(parameters) and _is_task(function, parameters[0], is_async=is_async)
    rest = parameters[1:] if takes_task else parameters
    positional = [p for p in rest if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    required = [
        p.name for p in rest if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
    ]
    if len(required) > 1 or set(required) - {p.name for p in positional}:
        names = ", ".join(required)
        raise TypeError(
            f"a handler takes a task and one positional input, got {names}. Combine these parameters into "
            "one dataclass"
        )
    filled = {*getattr(function, "keywords", ()), *(p.name for p in positional[:1])}
    return (
        takes_task,
        positional[0] if positional else None,
        tuple(p.name for p in rest if p.name not in filled),
    )


def _is_task(function: Callable[..., Any], parameter: inspect.Parameter, *, is_async: bool) -> bool:
    is_positional = parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    hint = _type_of(function, parameter.name, None) if is_positional else None
    if not (isinstance(hint, type) and issubclass(hint, TaskParameter)):
        return hint is None and parameter.name == "task"
    # `_is_async` has a leading underscore only to keep it out of the public API of `Task`.
    if hint._is_async is not is_async:  # noqa: SLF001
        expected = "an async handler takes a Task" if is_async else "a sync handler takes a SyncTask"
        raise TypeError(f"{expected}, not a {hint.__name__}")
    return True


def _type_of(function: Callable[..., Any], name: str, default: Any = Any) -> Any:
    """Resolve the annotation of one parameter, or the return annotation.

    The function's other annotations are not evaluated, so they may contain undefined names.
    """
    written = underlying_function(function)
    annotations = annotations_of(written) or annotations_of(inspect.unwrap(written))
    if name not in annotations:
        return default
    try:
        return without_metadata(resolve(annotations[name], function_scope(written)))
    except NameError as error:
        raise TypeError(
            f"the type annotations of {getattr(function, '__name__', function)!r} cannot be resolved "
            f"({error}). Define the types or import them at module level, above the handler"
        ) from error


def retry_conditions(retry_on: Iterable[str | type[Exception]] | None) -> tuple[str | type[Exception], ...]:
    """Validate the ``retry_on`` option and return it as a tuple.

    Raises:
        InvalidInput: the option is not a list of categories and exception classes, or includes ``Fatal``.
    """
    rule = "a list of categories and exception classes, such as ['busy', ConnectionError]"
    if isinstance(retry_on, (str, bytes)) or not isinstance(retry_on, Iterable | None):
        raise refusal("retry_on", retry_on, rule)
    conditions = tuple(retry_on or ())
    for condition in conditions:
        if not (
            isinstance(condition, str) or (inspect.isclass(condition) and issubclass(condition, Exception))
        ):
            raise refusal("retry_on", condition, rule)
        if inspect.isclass(condition) and issubclass(condition, Fatal):
            raise refusal("retry_on", condition, "not Fatal or a subclass of it, which are never retried")
    return conditions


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
