"""Classifying a handler's exception for the retry policy, and describing the exception in readable form."""

import asyncio
import logging
import traceback
from collections.abc import Iterator
from typing import Any, Final

from flowfabric import errors
from flowfabric.codec import Undecodable, Unencodable
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.limits import NAME_CHARS_MAX, TEXT_CHARS_MAX, TRACEBACK_BYTES_MAX
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.handlers import Handler
from flowfabric.handlers.error_conditions import UNSTATED, is_named
from flowfabric.handlers.exceptions import Fatal, Retry, logged_traceback, reported_category
from flowfabric.reruns.interrupts import HeldBackInterrupt
from flowfabric.task.calls.backoff import is_permanent_error
from flowfabric.task.stored_errors.exceptions import RemoteTraceback
from flowfabric.util.redaction import Redactor, mask
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

CAUSES_MAX: Final = 10
"""The maximum number of exceptions that are included in the description of an exception chain or group."""
_ELLIPSIS: Final = b"\n[...]\n"


FINAL: Final[dict[type[BaseException], str]] = {
    Fatal: "fatal",
    errors.JournalMismatch: "journal_mismatch",
    Undecodable: "extractor_payload_decode",
    Unencodable: "permanent",
}
"""The exception types that are never retried, with their failure categories."""


def category_of(
    error: BaseException, policy: ExecutionPolicy | None = None, handler: Handler[..., Any] | None = None
) -> str:
    """Return the failure category of an exception.

    If an exception group contains a non-retryable exception, that exception determines the category.

    Args:
        error: the exception that ended the attempt.
        policy: the execution's stored policy. If one of its retryable categories is the name of the
            exception's class, that category is returned.
        handler: the execution's handler. It provides the exception classes in ``retry_on``, which the policy
            stores only by name.
    """
    if reported := reported_category(error):
        return reported
    leaves = list(_leaves(error))
    for kind, category in FINAL.items():
        if any(isinstance(leaf, kind) for leaf in leaves):
            return category
    if any(isinstance(leaf, errors.BudgetExceeded) for leaf in leaves):
        return errors.BudgetExceeded.code
    listed = policy.retry_policy.retryable_categories if policy and policy.retry_policy else ()
    stated = [printable_name(str(leaf.category)) for leaf in leaves if isinstance(leaf, Retry)]
    classes = handler.retried_classes if handler else ()
    named = [
        name for name in listed if any(is_named(candidate, name, classes) for candidate in (*leaves, error))
    ]
    if matches := [name for name in stated if name in listed] or named or stated:
        return matches[0]
    if is_permanent_error(error):
        return FINAL[Fatal]
    if isinstance(error, (Exception, asyncio.CancelledError)):
        return UNSTATED
    return "handler_panic"


def held_back_reason(error: BaseException) -> str | None:
    """Return the reason given by a ``HeldBackInterrupt`` within the error, or None if there is none."""
    return next((leaf.reason for leaf in _leaves(error) if isinstance(leaf, HeldBackInterrupt)), None)


def describe(error: BaseException) -> str:
    """Describe an exception and its causes, outermost first, including the members of exception groups."""
    return printable(_describe_chain(error, set()))


def _describe_chain(error: BaseException, seen: set[int]) -> str:
    """Describe the exceptions of a chain that are not in ``seen``. A group may be its member's context."""
    parts: list[str] = []
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, RemoteTraceback) and len(parts) < CAUSES_MAX:
        if id(cause) in seen or len(seen) >= CAUSES_MAX**2:
            break
        seen.add(id(cause))
        parts.append(_format_exception(cause, seen))
        hidden = None if cause.__suppress_context__ else cause.__context__
        cause = hidden if cause.__cause__ is None else cause.__cause__
    return ": ".join(parts)


def warn_of_swallowed_interrupt(claim: ClaimedWork, error: BaseException | None) -> None:
    """Log a warning if a handler without a lease has failed, or has returned (``error`` is None)."""
    if isinstance(error, Exception):
        log.warning(
            "the handler of %s was interrupted, and its cleanup failed", claim.execution_id, exc_info=error
        )
    if error is None:
        warn(
            log,
            Code.INTERRUPT_SWALLOWED,
            f"the handler of {claim.execution_id} kept running after its lease was given up or lost, so its "
            "result is not used",
            "Catch Exception rather than BaseException, so that interrupts can propagate",
        )


def traceback_of(error: BaseException) -> str:
    """Format a traceback for storage.

    If the text is too long, its middle is removed, which keeps the original cause and the final error.
    """
    try:
        text = logged_traceback(error) or "".join(traceback.format_exception(error))
    except Exception:  # noqa: BLE001 - the failure must still be reported
        return ""
    half = (TRACEBACK_BYTES_MAX - len(_ELLIPSIS)) // 2
    redactor, size = Redactor(), TRACEBACK_BYTES_MAX
    if len(text) > 2 * size:
        text = redactor.mask(text, end=size) + redactor.mask(text, start=-size)
    else:
        text = redactor.mask(text)
    data = text.replace("\x00", "").encode(errors="backslashreplace")
    if len(data) > size:
        # Cut at spaces: only the server may know the key of a token, and it needs the token's start.
        data = data[:half].rpartition(b" ")[0] + _ELLIPSIS + data[-half:].partition(b" ")[2]
    return data.decode(errors="ignore")


def _format_exception(error: BaseException, seen: set[int]) -> str:
    try:
        text = "".join(traceback.format_exception_only(error)).strip()
    except Exception:  # noqa: BLE001 - fall back to the class name if formatting fails
        text = type(error).__name__
    if isinstance(error, BaseExceptionGroup):
        members = [_describe_chain(member, seen) for member in error.exceptions[:CAUSES_MAX]]
        text += ": " + "; ".join(filter(None, members)) if any(members) else ""
    return text


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _leaves(member)
    else:
        yield error


def printable(text: str) -> str:
    """Prepare text for storage: mask secrets, escape lone surrogates, remove NULs, and truncate it."""
    text = mask(text, end=TEXT_CHARS_MAX)
    return text.encode(errors="backslashreplace").decode().replace("\x00", "")[:TEXT_CHARS_MAX]


def printable_name(text: str) -> str:
    """Prepare text for storage as a name: remove unprintable characters and truncate it."""
    return "".join(filter(str.isprintable, text))[:NAME_CHARS_MAX]
