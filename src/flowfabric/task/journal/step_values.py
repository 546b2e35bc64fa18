"""Encoding a step's result for the journal, and decoding it into the annotated type."""

import functools
import inspect
import sys
import typing
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, Final, TypeVar

import msgspec

from flowfabric.codec import Undecodable, Unencodable, decode_result, encode_result, require_size
from flowfabric.codec.type_hints import (
    VisibleNames,
    annotations_of,
    globals_of,
    model_variables,
    names_in_function,
    parts_of,
    resolve,
    signature_of,
    substitute,
    without_metadata,
)
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.limits import JOURNAL_BYTES_MAX
from flowfabric.handlers import Handler
from flowfabric.handlers.interactive import has_prompt
lazy from flowfabric.engine.codecs import Codecs
lazy from flowfabric.task.leases.engine import LeasedEngine

_RUNNERS: Final = {"to_thread": 0, "run_in_executor": 1, "Context.run": 0}
"""The standard library functions that call a callable argument and have no return annotation.

Each name maps to the position of the callable among the arguments.
"""
_RUNNER_MODULES: Final = ("asyncio.", "uvloop.")

_AWAITABLES: Final = (abc.Awaitable, abc.Coroutine)

NO_RESULT: Final = msgspec.msgpack.encode((b"null", "json"))
"""The recorded form of ``None``."""


def step_bytes(name: str, value: Any, returns: Any) -> bytes:
    """Encode a step's result for the journal. Raise an error if a re-run would be unable to decode it."""
    try:
        packed = msgspec.msgpack.encode(encode_result(value, returns, name))
        require_size(packed, JOURNAL_BYTES_MAX, "it")
    except (Unencodable, Undecodable) as error:
        raise type(error)(f"the result of step {name!r} cannot be recorded: {error}") from None
    return packed


async def coded_step_bytes(encoder: LeasedEngine | Codecs, name: str, value: Any, returns: Any) -> bytes:
    """Encode a step's result like ``step_bytes``, and apply the app's codecs. The size counts after them."""
    try:
        packed = msgspec.msgpack.encode(await encoder.encode(*encode_result(value, returns, name)))
        require_size(packed, JOURNAL_BYTES_MAX, "it")
    except (Unencodable, Undecodable) as error:
        raise type(error)(f"the result of step {name!r} cannot be recorded: {error}") from None
    return packed


def step_value(entry: JournalEntry, returns: Any) -> Any:
    """Decode the result in a step's journal entry."""
    # Earlier releases, which stored no role, did not store plain data as the validators had left it.
    return value_from_bytes(entry.value or b"", returns, keeps_fields=bool(entry.role))


def value_from_bytes(packed: bytes, returns: Any, *, keeps_fields: bool = False) -> Any:
    """Decode a result that ``step_bytes`` has encoded."""
    data, encoding = msgspec.msgpack.decode(packed, type=tuple[bytes, str])
    return decode_result(data, encoding, returns, keeps_fields=keeps_fields)


def return_type(function: Callable[..., Any]) -> Any:
    """Return the type of a call's awaited result, or ``Any`` if it cannot be determined.

    Args:
        function: the callable, or a ``functools.partial`` with the call's arguments. The arguments determine
            the type of a call such as ``asyncio.to_thread(quote)``.
    """
    call = function
    while type(function) is not FunctionType:
        if isinstance(function, functools.partial):
            function = function.func
        elif isinstance(function, type):
            return function
        elif (inner := _wrapped(function)) is not None:
            function = inner
        else:
            break

    hint = annotations_of(function).get("return", Any)
    if hint is Any and "unittest.mock" in sys.modules and (mocked := _mocked(function)) is not None:
        function, hint = mocked, mocked.__signature__.return_annotation
    if type(hint) is type:
        return hint
    if hint is Any:
        if (inner := getattr(function, "__wrapped__", None)) is not None:
            return return_type(inner)
        if (position := _runner_position(function)) is None:
            return Any
        arguments, keywords = _arguments(call)
        inner, *rest = arguments[position:] or [None]
        return return_type(functools.partial(inner, *rest, **keywords)) if callable(inner) else Any
    try:
        hint, is_generic = _resolved(hint, function)
    except NameError:
        return Any
    return substitute(hint, _type_variables(function, *_arguments(call))) if is_generic else hint


def _arguments(call: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the positional and keyword arguments that a partial passes."""
    if not isinstance(call, functools.partial):
        return (), {}
    arguments, keywords = _arguments(call.func)
    return (*arguments, *call.args), keywords | call.keywords


def _wrapped(function: Any) -> Any:
    """Return the function that a callable object wraps, or None for a function, method or class."""
    if isinstance(function, (type, MethodType, BuiltinFunctionType)):
        return None
    if isinstance(function, Handler):
        return function.function
    # Asgiref's AsyncToSync has no `__wrapped__`, unlike SyncToAsync.
    if type(function).__name__ == "AsyncToSync":
        return function.awaitable
    if "__wrapped__" in getattr(function, "__dict__", ()):
        return function.__wrapped__
    call = type(function).__call__
    return function.__call__ if inspect.isfunction(call) else None


def _mocked(function: Any) -> Any:
    """Return a callable with the signature and module of an annotated function that ``autospec`` has mocked.

    Return None for anything else. Only the function that checks a mock's arguments knows that module.
    """
    owner = function.__self__ if type(function) is MethodType else None
    mock = owner if owner is not None and getattr(function, "__name__", "") == "__call__" else function
    if "__signature__" in type(mock).__dict__:
        checker, signature = type(mock).__dict__.get("_mock_check_sig"), type(mock).__dict__["__signature__"]
    elif checker := getattr(function, "__globals__", {}).get("_checksig_"):
        signature = signature_of(function)
    # A mocked class has the signature of its `__init__`, but does not return None.
    if checker is None or checker.__name__ == "__init__" or signature.return_annotation is signature.empty:
        return None
    mocked = functools.partial(function)
    vars(mocked).update(__signature__=signature, __module__=checker.__module__)
    return mocked


def _runner_position(function: Any) -> int | None:
    name = getattr(function, "__name__", "")
    if name == "run":
        return _RUNNERS.get(getattr(function, "__qualname__", ""))
    is_runner = name in _RUNNERS and (getattr(function, "__module__", "") or "").startswith(_RUNNER_MODULES)
    return _RUNNERS[name] if is_runner else None


def _resolved(annotation: Any, function: Any) -> tuple[Any, bool]:
    """Return the result type that an annotation names, and whether it depends on the call's arguments."""
    written = inspect.unwrap(function) if hasattr(function, "__wrapped__") else function
    module = getattr(written, "__module__", None) or ""
    # In an interactive session, any cell may bind the annotation's names to other classes.
    in_module = _in_module.__wrapped__ if has_prompt() else _in_module
    try:
        cached = None if getattr(written, "__type_params__", None) else in_module(annotation, module)
    except TypeError:  # an annotation may be unhashable
        cached = None
    return cached or _result_type(annotation, names_in_function(function, may_import=False))


@functools.lru_cache(1_024)
def _in_module(annotation: Any, module: str) -> tuple[Any, bool] | None:
    """Resolve an annotation in a module's globals, or return None if it refers to a function's local names.

    The result is cached, because steps run often and resolving is slow.
    """
    try:
        return _result_type(annotation, VisibleNames(globals_of(module)))
    except NameError:
        return None


def _result_type(annotation: Any, visible: VisibleNames) -> tuple[Any, bool]:
    hint = _awaited(without_metadata(resolve(annotation, visible)))
    parts = parts_of(hint)
    return hint, any(
        isinstance(part, TypeVar) or part is typing.Self or model_variables(part) for part in parts
    )


def _awaited(hint: Any) -> Any:
    origin = typing.get_origin(hint)
    is_awaitable = inspect.isclass(origin) and issubclass(origin, _AWAITABLES)
    return typing.get_args(hint)[-1] if is_awaitable and typing.get_args(hint) else hint


def _type_variables(function: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> dict[Any, Any]:
    """Infer the values of the type variables in a function's return type from the call's arguments.

    ``Self`` comes from a method's owner, and ``T`` from a parameter annotated ``Callable[..., T]`` or
    ``type[T]``.
    """
    owner = getattr(function, "__self__", None)
    inferred: dict[Any, Any] = {
        typing.Self: Any if owner is None else owner if inspect.isclass(owner) else type(owner)
    }
    # Ignore invalid arguments here, because calling the function reports them later.
    with suppress(TypeError, ValueError):
        call = signature_of(function).bind_partial(*arguments, **keywords)
        for name, argument in call.arguments.items():
            annotation = call.signature.parameters[name].annotation
            if not callable(argument):
                continue
            with suppress(NameError):
                for hint in parts_of(_resolved(annotation, function)[0]):
                    origin, parts = typing.get_origin(hint), typing.get_args(hint)
                    result = _awaited(parts[-1]) if origin in (type, abc.Callable) and parts else None
                    if isinstance(result, TypeVar):
                        inferred[result] = argument if origin is type else return_type(argument)
    return inferred
