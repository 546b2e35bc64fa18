"""Validation of commands constructed in Python, which msgspec does not validate.

Limits are declared once, in the type annotations, and msgspec enforces them when decoding. For commands
constructed directly, a fast compiled predicate accepts valid values. If the predicate fails, a slower
walk over the fields finds the error.
"""

import re
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

import msgspec

from flowfabric.contracts.base import Command
from flowfabric.contracts.ids import (
    EXECUTION_ID_PATTERN,
    ID_PATTERN,
    LANE_PATTERN,
    NO_CONTROL_PATTERN,
    PREFIXED_TAG_KEY_PATTERN,
    TAG_KEY_PATTERN,
    TEXT_PATTERN,
)
from flowfabric.contracts.member_errors import name_member
from flowfabric.contracts.predicates import hints_of, passes, unwrap
from flowfabric.errors import InvalidInput, InvalidTagKey

_SHOWN_CHARS = 64
_NO_LIMIT = 2**63


_PATTERN_RULES = {
    ID_PATTERN: "a hyphenated lower-case uuid",
    EXECUTION_ID_PATTERN: "an execution id of the form {fp:7}:<uuid>",
    LANE_PATTERN: "printable ASCII characters",
    NO_CONTROL_PATTERN: "no control characters",
    TEXT_PATTERN: "no NUL and no lone surrogates",
    TAG_KEY_PATTERN: "a key that is not empty and has no control characters",
    PREFIXED_TAG_KEY_PATTERN: "a key that starts with a lower-case prefix and a dot, such as shop.order",
}
_TAG_KEY_RULES = (_PATTERN_RULES[TAG_KEY_PATTERN], _PATTERN_RULES[PREFIXED_TAG_KEY_PATTERN])


def check(command: Command[Any]) -> None:
    """Validate a command's fields against their limits, then run its cross-field checks.

    An instance of a ``str`` subclass, such as a ``StrEnum`` member, is replaced in place by its plain text.

    Raises:
        InvalidInput: a check failed. The error names the field, value and rule, but hides bytes and secrets.
    """
    if not passes(command):
        try:
            _check_value(command, type(command), "", is_secret=False)
        except InvalidInput as error:
            name_member(error, _member_at(command, error.field))
            raise
    command.validate()


def _member_at(command: Command[Any], path: str) -> str:
    """Return the name of the flow member that a field belongs to. The names are not validated yet."""
    names, found = getattr(command, "member_names", ()), re.match(r"executions\[(\d+)\]", path)
    if found and isinstance(names, tuple) and int(found[1]) < len(names):
        return str(names[int(found[1])])
    return ""


def _check_value(value: Any, hint: Any, path: str, *, is_secret: bool) -> Any:
    """Validate a value against its type hint, recursing into fields and items. Return it with plain text."""
    base_type, rules, is_marked_secret = unwrap(hint)
    is_secret = is_secret or is_marked_secret
    kind, parts = get_origin(base_type) or base_type, get_args(base_type)
    rule: str | None
    if kind in (Union, UnionType):
        member = next((part for part in parts if unwrap(part)[0] is type(value)), None)
        if member is not None or not isinstance(parts[0], msgspec.StructMeta):
            return _check_value(value, member or parts[0], path, is_secret=is_secret)
        rule = "must be " + " or ".join(part.__name__ for part in parts if part is not NoneType)
    else:
        is_word = "takes_words" in rules and isinstance(value, str)
        if kind is str and isinstance(value, str) and not is_word:
            value = str.__str__(value)
        rule = (None if is_word else _type_violation(value, kind)) or _limit_violation(value, rules)
    if rule is not None:
        error_class = InvalidTagKey if rule in _TAG_KEY_RULES else InvalidInput
        raise error_class(
            field=path.lstrip("."), value="<redacted>" if is_secret else _safe_repr(value), rule=rule
        )

    if isinstance(value, msgspec.Struct):
        for name, field_hint in hints_of(kind).items():
            field = _check_value(getattr(value, name), field_hint, f"{path}.{name}", is_secret=is_secret)
            msgspec.structs.force_setattr(value, name, field)
    elif kind is dict:
        entries = {}
        for key, entry in value.items():
            inner = f"{path}[{_safe_repr(key)}]"
            plain_key = _check_value(key, parts[0], inner, is_secret=is_secret)
            entries[plain_key] = _check_value(entry, parts[1], inner, is_secret=is_secret)
        return entries
    elif kind in (tuple, frozenset):
        return kind(
            _check_value(entry, parts[0], f"{path}[{index}]", is_secret=is_secret)
            for index, entry in enumerate(value)
        )
    return value


def _type_violation(value: Any, kind: type[Any]) -> str | None:
    if type(value) is kind or (kind is float and type(value) is int):
        return None
    if issubclass(kind, Enum):
        return "one of " + ", ".join(str(member.value) for member in kind)
    return None if kind in (tuple, frozenset) and isinstance(value, kind) else f"must be {kind.__name__}"


def _limit_violation(value: Any, rules: dict[str, Any]) -> str | None:
    min_length, max_length = rules.get("min_length", 0), rules.get("max_length", _NO_LIMIT)
    lowest, above, highest = (
        rules.get("ge", -_NO_LIMIT),
        rules.get("gt", -_NO_LIMIT),
        rules.get("le", _NO_LIMIT),
    )
    pattern = rules.get("pattern", "")
    match value:
        case int() | float() if not (lowest <= value <= highest and value > above):
            return f"{max(lowest, above)} to {highest}"
        case str() if not min_length <= len(value) <= max_length:
            return f"{min_length} to {max_length} characters"
        case str() if not re.search(pattern, value):
            return _PATTERN_RULES.get(pattern, f"must match {pattern}")
        case tuple() | frozenset() if not min_length <= len(value) <= max_length:
            return f"{min_length} to {max_length} entries"
        case dict() | bytes() if len(value) > max_length:
            return f"at most {max_length} {'entries' if isinstance(value, dict) else 'bytes'}"
    return None


def _safe_repr(value: object) -> str:
    if isinstance(value, (bytes, bytearray)):
        return f"<{len(value)} bytes>"
    if isinstance(value, str):
        return repr(value if len(value) <= _SHOWN_CHARS else value[:_SHOWN_CHARS] + "…")
    if value is None or isinstance(value, (bool, int, float)):
        text = repr(value)
        return text if len(text) <= _SHOWN_CHARS else text[:_SHOWN_CHARS] + "…"
    if isinstance(value, (dict, list, tuple, set, frozenset)):
        return f"<{type(value).__name__} of {len(value)}>"
    return f"<{type(value).__name__}>"
