"""Call fingerprints: digests of a call's name and of the plain data among its arguments.

``JournalGuard`` compares fingerprints to detect a recorded result that is returned to the wrong call.
A fingerprint selects an entry only among a failed attempt's records in a journal of format 4.
"""

import dis
import functools
import hashlib
import inspect
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import islice
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.handlers import BoundCall
from flowfabric.util.classes import DICTS, is_a

_SCALARS: Final = frozenset({str, int, bool, float, bytes, type(None)})
_CONSTANT_LOADS: Final = ("LOAD_COMMON_CONSTANT", "LOAD_CONST", "LOAD_SMALL_INT")
_ORDER_BITS: Final = 24
_ITEMS_MAX: Final = 100
_DEPTH_MAX: Final = 2
_PURPOSE: Final = "_flowfabric_purpose"
_LARGE_BYTES: Final = 16_384
_LARGE_VALUES_MAX: Final = 256
_large_digests: Final[dict[bytes, int]] = {}


class Purpose(NamedTuple):
    """What an integration's step is for.

    Attributes:
        subject: what stands for the step's arguments, such as a prompt.
        follows: what identifies the recorded result that the step continues, if any. No other step has it.
    """

    subject: Any
    follows: Any


def plain_form(value: Any) -> Any:
    """Return a Pydantic model's fields or a bound call's input, or None for an object such as a client."""
    if is_a(value, BoundCall):
        is_plain = value.handler.parameters.is_plain(value.arguments)
        return next(iter(value.arguments.values()), None) if is_plain else value.arguments
    return vars(value) if hasattr(type(value), "__pydantic_fields__") else None


def _declared_form(value: Any) -> Any:
    """Return ``plain_form`` without a model's cached properties, which an earlier step may have filled."""
    form, fields = plain_form(value), getattr(type(value), "__pydantic_fields__", None)
    if fields is None:
        return form
    extra = getattr(value, "__pydantic_extra__", None) or {}
    return {name: one for name, one in form.items() if name in fields} | extra


_encode: Final = msgspec.msgpack.Encoder(enc_hook=plain_form, order="deterministic").encode
_encode_declared: Final = msgspec.msgpack.Encoder(enc_hook=_declared_form, order="deterministic").encode
_encode_unsorted: Final = msgspec.msgpack.Encoder(enc_hook=plain_form).encode


def fingerprinted_values(function: functools.partial[Any], outside: Collection[int] = ()) -> list[Any]:
    """Return the values that a step's fingerprint covers.

    A function without arguments is usually a lambda, so the strings and numbers in its closure are
    fingerprinted instead. ``outside`` has the ids of the values and closure cells that do not count.
    """
    arguments: Iterable[Any] = (*function.args, *function.keywords.values())
    if not arguments and isinstance(inner := function.func, FunctionType):
        values = list(inner.__defaults__ or ())
        for cell in inner.__closure__ or ():
            with suppress(ValueError):  # a closure variable may not be assigned yet
                if id(cell) not in outside:
                    values.append(cell.cell_contents)
        return [value for value in values if type(value) in _SCALARS and id(value) not in outside]
    if outside and any(map(outside.__contains__, map(id, arguments))):
        arguments = (None if id(value) in outside else value for value in arguments)
    return [*map(_head, arguments)]


def is_mutable(function: functools.partial[Any], values: list[Any]) -> bool:
    """Return whether a step's function could change its fingerprinted values."""
    if function.args or function.keywords:
        return not _SCALARS.issuperset(map(type, values))
    return bool(values)


def fingerprint_of_step(name: str, function: functools.partial[Any]) -> int:
    """Return the fingerprint by which a retry recognises a step. It covers names and whole collections."""
    if not (function.args or function.keywords):
        purpose = purpose_of(function)
        return digest_of(name, fingerprinted_values(function) if purpose is None else purpose)
    keywords = {key: value_digest(value) for key, value in function.keywords.items()}
    return digest_of(name, [*map(value_digest, function.args), keywords])


def set_purpose(function: Callable[[], Any], subject: Any, follows: Any = None) -> None:
    """Give a step's function without arguments the values by which a retry tells its uses apart."""
    setattr(function, _PURPOSE, Purpose(subject, follows))


def purpose_of(arguments: Any) -> Purpose | None:
    """Return the purpose of a step's function, if ``arguments`` is such a function and has one."""
    is_function = isinstance(arguments, functools.partial) and isinstance(arguments.func, FunctionType)
    return vars(arguments.func).get(_PURPOSE) if is_function else None


def value_digest(value: Any) -> int:
    """Return the digest of a single argument or result."""
    try:
        data = _encode_unsorted(path_as_text(value))
    except Exception:  # noqa: BLE001 - as in digest_of
        return 0
    if len(data) < _LARGE_BYTES:
        return digest_of("value", [path_as_text(value)])
    # Sorting a large dict takes far longer than encoding it, and a loop passes it to each of its steps.
    key = hashlib.sha256(data).digest()
    if (digest := _large_digests.get(key)) is None:
        if len(_large_digests) >= _LARGE_VALUES_MAX:
            _large_digests.clear()
        digest = _large_digests[key] = digest_of("value", [value])
    return digest


def path_as_text(value: Any) -> Any:
    """Return a path's text, or any other value as it is."""
    return str(value) if is_a(value, PurePath) else value


def function_digest(call: functools.partial[Any]) -> int:
    """Return a digest that tells a step's function from others, and survives the edits of a deployment."""
    # A function among the arguments may be the one that does the work, as with `asyncio.to_thread`.
    passed = [
        one for one in call.args if callable(one) and (inspect.isroutine(one) or is_a(one, functools.partial))
    ]
    return digest_of("function", [*map(_identity, (call.func, *passed))])


def fingerprint_of_branches(name: str, branches: Sequence[Any]) -> int:
    """Return the fingerprint of a race, from the functions and the arguments of its coroutines.

    The durations of the engine's own waits are left out, because they are often computed from the clock.
    """
    parts: list[Any] = []
    for branch in filter(inspect.iscoroutine, branches):
        parts.append(branch.__qualname__)
        is_own = str(branch.cr_frame and branch.cr_frame.f_globals.get("__name__")).startswith("flowfabric.")
        for value in inspect.getcoroutinelocals(branch).values():
            if is_a(value, (FunctionType, functools.partial)):
                parts.append(_identity(value))
            elif not (is_own and is_a(value, (int, float, timedelta, datetime))):
                # A call of `task` that has its journal key already is identified by it.
                parts.append(digest_of(name, [_head(inspect.getattr_static(value, "journal_key", value))]))
    return digest_of(name, parts)


def _identity(function: Any, depth: int = _DEPTH_MAX) -> list[Any]:
    """Return a function's name and those of the functions that it wraps. A lambda is known by its code."""
    if isinstance(function, functools.partial):
        return _identity(function.func, depth)
    name = getattr(function, "__name__", None)
    parts: list[Any] = [name if isinstance(name, str) else type(function).__name__]
    if not isinstance(function, FunctionType):
        return parts
    if name == "<lambda>":
        code = function.__code__
        parts += [code.co_names, code.co_freevars, _constants_of(code)]
    for cell in (depth and function.__closure__) or ():
        with suppress(ValueError):  # a closure variable may not be assigned yet
            if is_a(cell.cell_contents, (FunctionType, MethodType)):
                parts.append(_identity(cell.cell_contents, depth - 1))
    return parts


@functools.lru_cache(1_024)
def _constants_of(code: CodeType) -> list[Any]:
    """Return a function's scalar constants. Python 3.15 keeps some, such as ``True``, in instructions."""
    constants = list(code.co_consts)
    loaded = [one.argval for one in dis.get_instructions(code) if one.opname in _CONSTANT_LOADS]
    if {id(one) for one in loaded if type(one) in _SCALARS} - set(map(id, constants)):
        constants = loaded
    return [one for one in constants if type(one) in _SCALARS]


def _head(value: Any) -> Any:
    """Truncate a long list or dict before it is hashed.

    This limits the cost of hashing when a loop passes the same large collection to each of its steps.
    """
    if type(value) in (list, tuple) and len(value) > _ITEMS_MAX:
        return value[:_ITEMS_MAX]
    if type(value) is dict and len(value) > _ITEMS_MAX:
        return dict(islice(value.items(), _ITEMS_MAX))
    return value


def fingerprint_of_inputs(name: str, inputs: Sequence[Any]) -> int:
    """Return the fingerprint of the inputs of a group of children.

    Only the fingerprint's low bits depend on the order of the inputs.
    """
    digests = [digest_of(name, (item,)) for item in inputs]
    if not any(digests):
        return 0
    order = digest_of(name, digests) % (1 << _ORDER_BITS)
    return digest_of(name, sorted(digests)) >> _ORDER_BITS << _ORDER_BITS | order


def is_reordered(recorded: int, current: int) -> bool:
    """Return whether two fingerprints of child groups stand for the same inputs in a different order."""
    return bool(recorded) and recorded != current and recorded >> _ORDER_BITS == current >> _ORDER_BITS


def digest_of(name: str, arguments: Any, encode: Callable[[Any], bytes] = _encode) -> int:
    """Hash a call's name and arguments. Return 0 if there are no arguments or they cannot be encoded."""
    if not arguments:
        return 0
    try:
        data = encode((name.rpartition(" > ")[2], arguments))
    except Exception:  # noqa: BLE001 - encoding fails for cycles, huge integers and unsortable keys
        return 0
    return int.from_bytes(hashlib.blake2b(data, digest_size=6).digest())


def step_digest(name: str, values: Any) -> int:
    """Hash a step's name and its ``fingerprinted_values``. An odd value does not hide the others."""
    return digest_of(name, values, _encode_declared) or digest_of(name, [*map(_encoded_in_parts, values)])


def _encoded_in_parts(value: Any, depth: int = _DEPTH_MAX) -> Any:
    """Return a stable form of a value that the encoder may refuse, such as a dict with numbers as keys."""
    with suppress(Exception):
        return _encode_declared(value)
    if type(value) is int:
        return hex(value)
    if not depth or type(value) not in (list, tuple, *DICTS, set, frozenset) or len(value) > _ITEMS_MAX:
        return None
    parts = [_encoded_in_parts(one, depth - 1) for one in (value.items() if type(value) in DICTS else value)]
    return parts if type(value) in (list, tuple) else sorted(map(_encode, parts))


def encoded(arguments: Any) -> bytes:
    """Return the data that ``digest_of`` hashes for these arguments, without sorting it."""
    try:
        return _encode_unsorted(arguments)
    except Exception:  # noqa: BLE001 - as in digest_of
        return b""
