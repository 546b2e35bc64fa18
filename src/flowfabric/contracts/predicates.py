"""The fast path of command validation: one compiled predicate per struct type.

Every command is validated, so each predicate is generated as source text and compiled once, as
``dataclasses`` does for its methods. A true result means that the value is valid. A false result is
inconclusive: the slow path in ``check.py`` then decides, and reports the error.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from operator import is_
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints
from weakref import WeakValueDictionary

import msgspec
from msgspec import Meta

from flowfabric.contracts.ids import LANE_PATTERN, NO_CONTROL_PATTERN, TEXT_PATTERN
from flowfabric.contracts.keyring import Secret
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.words import OpenWord

_CACHED_LENGTH_MIN = 8
_RULES = ("ge", "gt", "le", "lt", "min_length", "max_length", "pattern")
_valid_policies: WeakValueDictionary[int, ExecutionPolicy] = WeakValueDictionary()
"""Validated policies, cached because a worker sends the same policies with every claim.

The cache is keyed by identity, because equality would treat ``True`` and ``1`` as the same.
"""


class _Predicates(dict[type[msgspec.Struct], Callable[[Any], bool]]):
    """The predicate of each struct type, compiled on first use."""

    def __missing__(self, struct: type[msgspec.Struct]) -> Callable[[Any], bool]:
        predicate = self[struct] = _compile(struct)
        return predicate


_predicates = _Predicates()


def passes(struct: msgspec.Struct) -> bool:
    """Return True if every field of a struct is certainly valid.

    False does not prove that the struct is invalid: the full validation in ``check.py`` must then decide.
    """
    return _predicates[type(struct)](struct)


@cache
def hints_of(struct: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the annotated type of each field of a struct. Resolving them is slow, so it is done once."""
    hints = get_type_hints(struct, include_extras=True)
    return {name: hints[name] for name in struct.__struct_fields__}


def unwrap(hint: Any) -> tuple[Any, dict[str, Any], bool]:
    """Split an annotated type into its base type, its constraints and whether its values are secret."""
    rules: dict[str, Any] = {}
    secret = False
    while get_origin(hint) is Annotated:
        hint, *extras = get_args(hint)
        secret = secret or Secret in extras
        if OpenWord in extras:
            rules["takes_words"] = True
        for extra in extras:
            if isinstance(extra, Meta):
                rules |= {n: getattr(extra, n) for n in _RULES if getattr(extra, n) is not None}
    return hint, rules, secret


def _policy_passes(policy: ExecutionPolicy) -> bool:
    if id(policy) not in _valid_policies:
        if not passes(policy):
            return False
        with suppress(TypeError):
            # A policy that contains a dict could be mutated later. hash() raises for it, so it is not cached.
            hash(policy)
            _valid_policies[id(policy)] = policy
    return True


def _compile(struct: type[msgspec.Struct]) -> Callable[[Any], bool]:
    names: dict[str, Any] = {"predicates": _predicates}
    terms = [f"({_term(hint, f'(v := s.{name})', 'v', names)})" for name, hint in hints_of(struct).items()]
    source = f"lambda s: {' and '.join(terms) or 'True'}"
    # The source is built only from our own annotations; no caller-supplied value can reach it.
    predicate: Callable[[Any], bool] = eval(source, names)  # noqa: S307
    return predicate


def _term(hint: Any, first: str, var: str, names: dict[str, Any]) -> str:
    """Return the source code of an expression that validates one value against a type hint.

    ``first`` is the source text for the expression's first reference to the value, and may assign the value
    to the variable named by ``var``. All later references use that variable.
    """
    base_type, rules, _ = unwrap(hint)
    origin = get_origin(base_type) or base_type
    if origin in (Union, UnionType):
        return _union_term(get_args(base_type), first, var, names)
    tests = [
        f"type({first}) " + ("in (float, int)" if origin is float else f"is {_bind_global(origin, names)}")
    ]
    if "takes_words" in rules:
        tests = [f"isinstance({first}, str)"]
    if origin is str:
        tests += _text_tests(rules, var, names)
    elif origin in (int, float):
        tests += _range_tests(rules, var)
    elif origin in (tuple, frozenset):
        item = _term(get_args(base_type)[0], "i" + var, "i" + var, names)
        each = f"all({item} for i{var} in {var})"
        each = (
            _cached_test(each, f"(*{var},)", var, names) if origin is frozenset else f"(not {var} or {each})"
        )
        tests += [*_length_tests(rules, var), each]
    elif origin is dict:
        tests += [*_length_tests(rules, var), _entries_test(get_args(base_type), var, names)]
    elif origin is ExecutionPolicy:
        tests.append(f"{_bind_global(_policy_passes, names)}({var})")
    elif issubclass(origin, msgspec.Struct):
        tests.append(f"predicates[type({var})]({var})")
    else:
        tests += _length_tests(rules, var)
    return " and ".join(tests)


def _union_term(members: tuple[Any, ...], first: str, var: str, names: dict[str, Any]) -> str:
    non_null = [member for member in members if member is not NoneType]
    if NoneType in members:
        inner = (
            _term(non_null[0], var, var, names)
            if len(non_null) == 1
            else _union_of(non_null, var, var, names)
        )
        return f"{first} is None or {inner}"
    return _union_of(non_null, first, var, names)


def _union_of(kinds: list[Any], first: str, var: str, names: dict[str, Any]) -> str:
    if not all(isinstance(kind, msgspec.StructMeta) for kind in kinds):
        terms = [_term(kind, var if index else first, var, names) for index, kind in enumerate(kinds)]
        return f"({' or '.join(terms)})"
    any_of = ", ".join(_bind_global(kind, names) for kind in kinds)
    return f"type({first}) in ({any_of}) and predicates[type({var})]({var})"


def _entries_test(parts: tuple[Any, ...], var: str, names: dict[str, Any]) -> str:
    key, value = f"k{var}", f"w{var}"
    tests = f"{_term(parts[0], key, key, names)} and {_term(parts[1], value, value, names)}"
    each = f"all({tests} for {key}, {value} in {var}.items())"
    return _cached_test(each, f"(*{var}, *{var}.values())", var, names)


def _cached_test(test: str, entries: str, var: str, names: dict[str, Any]) -> str:
    last = _bind_global(_LastValidEntries(), names)
    cached_test = f"{last}.has({entries}) or ({test} and {last}.keep({entries}))"
    return f"(not {var} or ({test} if len({var}) < {_CACHED_LENGTH_MIN} else {cached_test}))"


class _LastValidEntries:
    """A cache of the last large collection that passed validation.

    Workers send the same set of kinds with every claim, and the cache avoids validating it each time.
    """

    entries: tuple[object, ...] = ()

    def has(self, entries: tuple[object, ...]) -> bool:
        cached = self.entries
        return len(entries) == len(cached) and all(map(is_, entries, cached, strict=True))

    def keep(self, entries: tuple[object, ...]) -> bool:
        with suppress(TypeError):
            # hash() raises if any entry is mutable, so such a collection is not cached.
            hash(entries)
            self.entries = entries
        return True


def _text_tests(rules: dict[str, Any], var: str, names: dict[str, Any]) -> list[str]:
    tests = _length_tests(rules, var) + _pattern_tests(rules.get("pattern"), var, names)
    may_be_empty = not rules.get("min_length") and re.search(rules.get("pattern", ""), "")
    return [f"(not {var} or {' and '.join(tests)})"] if tests and may_be_empty else tests


def _length_tests(rules: dict[str, Any], var: str) -> list[str]:
    min_length, max_length = rules.get("min_length", 0), rules.get("max_length")
    if max_length is None:
        return [f"len({var}) >= {min_length}"] if min_length else []
    return (
        [f"{min_length} <= len({var}) <= {max_length}"]
        if min_length
        else [f"(not {var} or len({var}) <= {max_length})"]
    )


def _pattern_tests(pattern: str | None, var: str, names: dict[str, Any]) -> list[str]:
    if pattern is None:
        return []
    # Printable text has no control characters, and isprintable() is faster than a regular expression.
    if pattern in (NO_CONTROL_PATTERN, TEXT_PATTERN):
        return [f"({var}.isprintable() or {_bind_global(re.search, names)}({pattern!r}, {var}) is not None)"]
    if pattern == LANE_PATTERN:
        return [f"{var}.isascii() and {var}.isprintable()"]
    return [f"{_bind_global(re.compile(pattern).search, names)}({var}) is not None"]


def _range_tests(rules: dict[str, Any], var: str) -> list[str]:
    signs = {"ge": ">=", "gt": ">", "le": "<=", "lt": "<"}
    return [f"{var} {sign} {rules[name]!r}" for name, sign in signs.items() if name in rules]


def _bind_global(value: Any, names: dict[str, Any]) -> str:
    """Add an object to the predicate's globals, and return its generated name."""
    name = f"n{len(names)}"
    names[name] = value
    return name
