"""Parsers for argument values: durations, tags, ids, lists and JSON."""

import re
import sys
from argparse import ArgumentTypeError
from typing import Any, Final

lazy import msgspec

from flowfabric.cli.exits import UsageError
lazy from flowfabric.contracts.durations import parse_duration_ms
lazy from flowfabric.contracts.filters import parse_since, parse_state
lazy from flowfabric.contracts.ids import parse_any_execution_id, parse_uuid
lazy from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
lazy from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
lazy from flowfabric.contracts.retention import Retention
lazy from flowfabric.errors import InvalidInput
lazy from flowfabric.util import platform
lazy from flowfabric.util.json_members import repeated_member
lazy from flowfabric.util.json_text import parse_exact, require_shallow
lazy from flowfabric.util.textfiles import decode_text, read_bytes


def filled(text: str) -> str:
    """Reject a blank value, which usually comes from an unset shell variable.

    >>> filled("work")
    'work'
    """
    if not text.strip():
        raise ArgumentTypeError("is empty; give it a value, or leave it out")
    return text


def duration_ms(text: str) -> int:
    """Parse a duration into milliseconds.

    >>> duration_ms("1h30m"), duration_ms("250ms"), duration_ms("0.5s")
    (5400000, 250, 500)
    """
    try:
        return parse_duration_ms(text)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from error


def positive_duration_ms(text: str) -> int:
    """Parse a duration other than zero into milliseconds."""
    if not (milliseconds := duration_ms(text)):
        raise ArgumentTypeError("expected a duration above zero, such as 14m; leave it out for no limit")
    return milliseconds


def retention_period(text: str) -> int | str:
    """Parse a duration into milliseconds, or accept ``off``."""
    return Retention.OFF if text == "off" else duration_ms(text)


def overlap(text: str) -> Any:
    """Parse an overlap policy, such as ``skip``, ``debounce:10s:1m`` or ``batch:100:5s``.

    >>> overlap("batch:100:5s").size, overlap("debounce:10s").wait_ms
    (100, 10000)
    """
    match text.split(":"):
        case ["queue" | "skip" | "cancel" as action]:
            return OverlapPolicy(action=OverlapAction(action))
        case ["debounce", wait, *at_most] if len(at_most) <= 1:
            at_most_ms = duration_ms(at_most[0]) if at_most else None
            return OverlapPolicy(
                action=OverlapAction.DEBOUNCE, wait_ms=duration_ms(wait), at_most_ms=at_most_ms
            )
        case ["batch", size, within]:
            return OverlapPolicy(action=OverlapAction.BATCH, wait_ms=duration_ms(within), size=positive(size))
    raise ArgumentTypeError(
        f"{text!r} is not queue, skip, cancel, debounce:WAIT[:AT_MOST] or batch:SIZE:WITHIN"
    )


def since(text: str) -> str:
    """Validate a ``--since`` or ``--until`` value: a duration, a date, or a time with a UTC offset."""
    try:
        parse_since(text, 0)
    except InvalidInput as error:
        raise ArgumentTypeError(str(error).removeprefix("since: ").rstrip(".")) from error
    return text


def state(text: str) -> str:
    """Parse the name of a state, as the contracts or the web page spell it.

    >>> state("running")
    'active'
    """
    try:
        return str(parse_state(text))
    except InvalidInput as error:
        raise ArgumentTypeError(f"{text!r} is not {error.rule}") from error


def choice(text: str) -> tuple[str, Any]:
    """Parse ``LABEL=JSON`` into a label and the value that the choice sends.

    >>> choice('Yes={"approved": true}')
    ('Yes', {'approved': True})
    """
    label, equals, value = text.partition("=")
    if not equals:
        raise ArgumentTypeError(f"{text!r} is not a choice; use the form LABEL=JSON, such as Yes=true")
    data = value.encode("utf-8", "surrogateescape")
    if (fault := json_error(data)) is not None:
        raise ArgumentTypeError(f"the value of {label!r} {fault[1]}")
    return label, parse_exact(data)


def names(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of names.

    >>> names("mail, reports")
    ('mail', 'reports')
    """
    parsed = tuple(name.strip() for name in text.split(",") if name.strip())
    if not parsed:
        raise ArgumentTypeError(f"{text!r} contains no names; separate names with commas")
    return parsed


def whole(text: str, least: int = 0) -> int:
    """Parse an integer that is at least ``least``. Separators are refused, because ``1.000`` may be 1."""
    if not (text.isascii() and text.isdigit() and int(text) >= least):
        advice = "; write only digits, as in 1000" if re.search(r"\d\D+\d|\d[kKM]$", text) else ""
        raise ArgumentTypeError(f"{text!r} is not a whole number of at least {least}{advice}")
    return int(text)


def positive(text: str) -> int:
    """Parse a positive integer."""
    return whole(text, 1)


def limit(text: str) -> int | None:
    """Parse a limit of a budget or a quota: a whole number, or ``none`` for no limit."""
    return None if text.lower() == "none" else whole(text)


def tag(text: str) -> tuple[str, str]:
    """Parse a ``key=value`` tag.

    >>> tag("team.name=media")
    ('team.name', 'media')
    """
    key, separator, value = text.partition("=")
    if not separator:
        raise ArgumentTypeError(f"{text!r} is not a tag; use the form key=value, such as team.name=media")
    return key, value


def amount(text: str) -> tuple[str, int]:
    """Parse ``name=number`` into a budget dimension and an amount.

    >>> amount("tokens=1200")
    ('tokens', 1200)
    """
    name, equals, number = text.partition("=")
    if not (name and equals):
        raise ArgumentTypeError(f"{text!r} is not an amount; use the form name=number, such as tokens=1200")
    return name, whole(number)


def budget_limit(text: str) -> tuple[str, int | None]:
    """Parse ``name=number`` or ``name=none`` into a budget dimension and its limit."""
    name, _, number = text.partition("=")
    return (name, None) if name and number.lower() == "none" else amount(text)


class TaskId(str):
    """A bare UUID in the place of a run's id. It is looked up as a Celery task's before the command runs."""

    __slots__ = ()


def execution_id(text: str) -> str:
    """Parse a full execution id, or a ``TaskId``."""
    if re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32}", text):
        return TaskId(text)
    try:
        return parse_any_execution_id(text)
    except InvalidInput as error:
        raise ArgumentTypeError(
            f"{text!r} is not a run id ({error.rule}); write it in full, as in '{{fp:7}}:<uuid>', "
            "or pass an idempotency key with --key"
        ) from error


def uuid(text: str) -> str:
    """Parse a UUID, such as a waitpoint id."""
    try:
        return parse_uuid(text)
    except InvalidInput as error:
        raise ArgumentTypeError(f"{text!r} is not a UUID") from error


def json_payload(text: str, label: str, bytes_max: int | None = None) -> bytes:
    """Read and validate a JSON argument: literal text, ``@file``, or ``-`` for standard input.

    Args:
        text: the argument as given.
        label: the name of the argument in error messages.
        bytes_max: the size limit, by default the payload limit. Larger input is neither parsed nor read
            in full.

    Raises:
        InvalidInput: the JSON is too large.
        UsageError: the file is unreadable, the JSON is invalid, or an object has a duplicate key.
    """
    limit = bytes_max or PAYLOAD_BYTES_MAX
    if text == "-" or text.startswith("@"):
        path = text.removeprefix("@")
        data, source = _file_bytes(path, limit), source_of(path)
    else:
        data, source = text.encode("utf-8", "surrogateescape"), ""
    if len(data) > limit:
        raise too_large(label, limit)
    if (fault := json_error(data)) is not None:
        line, problem = fault
        location = source and (f" ({source}, line {line})" if line else f" ({source})")
        advice = platform.JSON_ADVICE if line else "Rename or remove the duplicate."
        advice = "Flatten the value." if problem == _TOO_DEEP else advice
        raise UsageError(f"{label}{location} {problem}. {advice}")
    return data


def too_large(label: str, bytes_max: int) -> Exception:
    """Build the ``InvalidInput`` error for JSON that exceeds its size limit."""
    rule = f"at most {bytes_max} bytes"
    message = f"{label} is too large: {rule}. Store the data elsewhere, and send a reference to it."
    return InvalidInput(message, field=label, rule=rule)


def json_error(data: bytes) -> tuple[int, str] | None:
    """Return the line number (0 if unknown) and description of a JSON error, or None if ``data`` is valid."""
    try:
        require_shallow(data)
        name = repeated_member(data, msgspec.json.decode(data))
    except RecursionError:
        return 0, _TOO_DEEP
    except (msgspec.DecodeError, UnicodeError) as error:
        offset = _BYTE.search(str(error))
        return data.count(b"\n", 0, int(offset[1]) if offset else len(data)) + 1, f"is not JSON: {error}"
    return None if name is None else (0, f"has the name {name[:64]!r} twice in one object")


_TOO_DEEP: Final = "is nested too deeply"
_BYTE: Final = re.compile(r"\(byte (\d+)\)")


def source_of(path: str) -> str:
    """Return the name of a file or of standard input (``-``), for a message."""
    return "standard input" if path == "-" else path


def _file_bytes(path: str, bytes_max: int) -> bytes:
    """Read a file or standard input, and return its text as UTF-8 without a byte-order mark.

    Of an input that exceeds ``bytes_max``, only enough is returned for the caller's size check to fail.

    Raises:
        UsageError: the input is unreadable, or is not UTF-8 text.
    """
    size = bytes_max + 4  # A byte-order mark has three bytes.
    try:
        data = sys.stdin.buffer.read(size) if path == "-" else read_bytes(path, size)
        is_too_large = len(data) == size and b"\0" not in data  # UTF-16 text may fit once it is UTF-8.
        return data if is_too_large else decode_text(data, source_of(path)).encode()
    except InvalidInput as error:
        raise UsageError(str(error)) from error


def decoded_json(data: bytes | None, encoding: str | None) -> Any:
    """Decode a JSON payload for printing, with all its digits. Return None if it is absent or is not JSON."""
    if data is None or encoding == "bytes":
        return None
    try:
        return parse_exact(data)
    except ValueError, RecursionError:
        return None
