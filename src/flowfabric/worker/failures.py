"""What an exception of a handler means for its attempt: a category for the policy, words for people."""

from __future__ import annotations

import asyncio
import sys
import traceback
from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric._moved import MOVED
from flowfabric.codec import Undecodable, Unencodable
from flowfabric.contracts.limits import NAME_CHARS_MAX, TEXT_CHARS_MAX, TRACEBACK_BYTES_MAX
from flowfabric.handlers.exceptions import Fatal, Retry, is_marked_final
from flowfabric.handlers.interrupts import HeldBackInterrupt
from flowfabric.task.processes import RemoteTraceback

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.contracts.policy import ExecutionPolicy
    from flowfabric.handlers import Handler

CAUSES_MAX: Final = 10
"""How many exceptions of a chain or a group are described."""
_LEFT_OUT: Final = b"\n[...]\n"


FINAL: Final[dict[type[BaseException], str]] = {
    Fatal: "fatal",
    errors.JournalMismatch: "journal_mismatch",
    Undecodable: "extractor_payload_decode",
    Unencodable: "permanent",
}
"""Exceptions for which another attempt cannot help, with their categories."""


def category_of(
    error: BaseException, policy: ExecutionPolicy | None = None, handler: Handler[..., Any] | None = None
) -> str:
    """The failure category of an exception; in a group, one that is final decides.

    Args:
        error: what ended the attempt.
        policy: the execution's stored policy. An entry that names the exception's class is the category.
        handler: has the classes that its ``retry_on`` named; of these the policy has only the names.
    """
    leaves = list(_leaves(error))
    for kind, category in FINAL.items():
        if any(isinstance(leaf, kind) for leaf in leaves):
            return category
    if any(isinstance(leaf, errors.BudgetExceeded) for leaf in leaves):
        return errors.BudgetExceeded.code
    listed = policy.retry_policy.retryable_categories if policy and policy.retry_policy else ()
    stated = [printable_name(str(leaf.category)) for leaf in leaves if isinstance(leaf, Retry)]
    classes = handler.retried_classes if handler else ()
    named = [name for name in listed if any(_is_named(one, name, classes) for one in (*leaves, error))]
    if found := [one for one in stated if one in listed] or named or stated:
        return found[0]
    if is_marked_final(error):
        return FINAL[Fatal]
    if isinstance(error, (Exception, asyncio.CancelledError)):
        return "handler_error"
    return "handler_panic"


def _is_named(error: BaseException, name: str, classes: tuple[type[Exception], ...]) -> bool:
    """Whether an entry of a retry policy names the class of an exception, or one of its bases."""
    if meant := tuple(kind for kind in classes if kind.__name__ == name):
        return isinstance(error, meant)
    module, _, class_name = name.rpartition(".")
    exported = getattr(sys.modules.get(MOVED.get(module, module)), "__dict__", {}).get(class_name)
    return any(kind is exported or kind.__name__ == name for kind in type(error).__mro__)


def held_back_reason(error: BaseException | None) -> str | None:
    """Why this version of the code cannot go on, if that is what ended the handler."""
    leaves = () if error is None else _leaves(error)
    return next((leaf.reason for leaf in leaves if isinstance(leaf, HeldBackInterrupt)), None)


def describe(error: BaseException) -> str:
    """An exception with its causes, outermost first, and the members of groups."""
    parts: list[str] = []
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, RemoteTraceback) and len(parts) < CAUSES_MAX:
        parts.append(_in_words(cause))
        cause = cause.__cause__ or (None if cause.__suppress_context__ else cause.__context__)
    return printable(": ".join(parts))


def traceback_of(error: BaseException) -> str:
    """The traceback as it can be stored. A long one loses its middle: the cause is first, the error last."""
    try:
        text = "".join(traceback.format_exception(error))
    except Exception:  # noqa: BLE001 - the failure is reported all the same
        return ""
    data = text.replace("\x00", "").encode(errors="backslashreplace")
    if len(data) > TRACEBACK_BYTES_MAX:
        half = (TRACEBACK_BYTES_MAX - len(_LEFT_OUT)) // 2
        # Between words, so that no token is cut: a server knows one by its beginning.
        data = data[:half].rpartition(b" ")[0] + _LEFT_OUT + data[-half:].partition(b" ")[2]
    return data.decode(errors="ignore")


def _in_words(error: BaseException) -> str:
    try:
        words = "".join(traceback.format_exception_only(error)).strip()
    except Exception:  # noqa: BLE001 - an exception that cannot be shown still has a name
        words = type(error).__name__
    if isinstance(error, BaseExceptionGroup):
        words += ": " + "; ".join(describe(member) for member in error.exceptions[:CAUSES_MAX])
    return words


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _leaves(member)
    else:
        yield error


def printable(text: str) -> str:
    """The text as it can be stored: not too long, lone surrogates as escapes, and without NUL."""
    return text.encode(errors="backslashreplace").decode().replace("\x00", "")[:TEXT_CHARS_MAX]


def printable_name(text: str) -> str:
    """The text as it can be stored where a name is asked for."""
    return "".join(filter(str.isprintable, text))[:NAME_CHARS_MAX]
