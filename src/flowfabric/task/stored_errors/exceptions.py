"""Storing an exception in the journal, and rebuilding it in a re-run.

A rebuilt exception has the original's class, arguments, attributes and cause, but no credentials. If an
exception cannot be rebuilt, the execution is held back until its code changes.
"""

from contextlib import suppress
from typing import Any, Final

import msgspec

from flowfabric.contracts.limits import JOURNAL_BYTES_MAX, NAME_CHARS_MAX
from flowfabric.task.stored_errors.placeholders import HoldBack, NotStored, inspecting
from flowfabric.task.stored_errors.records import StoredClass, StoredObject, printable
from flowfabric.util.redaction import Redactor, mask
lazy from flowfabric.task.stored_errors.classes import ClassFinder
lazy from flowfabric.task.stored_errors.instances import allocate
lazy from flowfabric.task.stored_errors.reader import Reader
lazy from flowfabric.task.stored_errors.writer import Writer

SUMMARY_CHARS_MAX: Final = 1_000
FAILURE_BYTES_MAX: Final = JOURNAL_BYTES_MAX // 2


class RemoteTraceback(Exception):
    """The traceback of an exception from another process, attached as its innermost cause."""


class StepFailure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An exception as stored in the journal.

    ``args``, ``attributes``, ``members``, ``cancelled_after_ms`` and ``inner`` occur only in the journals of
    store formats 1 and 2.
    """

    classes: tuple[tuple[str, str], ...]
    """The module and name of the exception's class and of its bases, in method resolution order."""
    text: str
    args: tuple[Any, ...] = ()
    attributes: dict[str, Any] = {}
    members: tuple[StepFailure, ...] = ()
    """The members of an exception group."""
    cancelled_after_ms: int | None = None
    """How long the step had run when it was cancelled, or None if it was not cancelled."""
    inner: tuple[tuple[str, int], ...] = ()
    """The journal keys of the retry markers for the nested calls that failed with this same exception."""
    objects: tuple[StoredObject, ...] = ()
    """The exception, followed by the objects that it refers to."""
    object_classes: tuple[StoredClass, ...] = ()
    lost: tuple[str, ...] = ()
    """The attributes that could not be stored in full, each with its type, such as ``"lock (RLock)"``."""


def summary(error: BaseException) -> str:
    """Return an exception's class name and message, for display."""
    try:
        message = printable(mask(str(error), end=SUMMARY_CHARS_MAX))
    except Exception:  # noqa: BLE001 - if `str` fails, fall back to the class name
        message = type(error).__name__
    text = f"{type(error).__name__}: {message}".removesuffix(": ")
    return text.replace("\0", "")[:SUMMARY_CHARS_MAX]


def failure_of(error: BaseException) -> StepFailure:
    """Return the stored form of an exception, at most ``FAILURE_BYTES_MAX`` in size. This never raises.

    Call this before the handler sees the exception, since the handler may change it or consume its response.
    """
    with inspecting(), suppress(Exception):
        # A re-run may need the answer link in an exception that it catches. The journal holds the waitpoint's
        # token anyway, and the server masks both.
        redactor = Redactor(is_for_rerun=True)
        writer = Writer(error, redactor)
        if redactor.seen:
            # Encode the exception again, since a credential may appear in a text that was encoded before the
            # credential was recognised.
            writer = Writer(error, redactor)
        first = writer.objects[0]
        failure = StepFailure(
            classes=tuple(name[:2] for name in writer.classes[first.cls].mro),
            text=first.text or "",
            objects=tuple(writer.objects),
            object_classes=tuple(writer.classes),
            lost=tuple(writer.lost),
        )
        if len(msgspec.json.encode(failure)) <= FAILURE_BYTES_MAX:
            return failure
    module, name = (
        printable(str(part))[:NAME_CHARS_MAX] for part in (type(error).__module__, type(error).__qualname__)
    )
    return StepFailure(
        classes=((module, name), ("builtins", "BaseException")),
        text="",
        objects=(StoredObject(cls=0, form="omitted"),),
        object_classes=(StoredClass(mro=((module, name, "name"),)),),
        lost=(f"all attributes ({name})",),
    )


def error_of(failure: StepFailure, function: Any, hold_back: HoldBack) -> BaseException:  # noqa: RET503
    """Rebuild a stored exception.

    Args:
        failure: the stored form.
        function: the step's function, or None. Its variables and imports are searched for classes.
        hold_back: the function that holds the execution back. It is called immediately if the exception
            cannot be rebuilt, or later if the handler uses an attribute that was not stored.
    """
    try:
        with inspecting():
            if not failure.objects:
                return _error_of_old_format(failure, function, hold_back)
            return Reader(failure.object_classes, failure.objects, function, hold_back).exception(
                0, is_raised=True
            )
    except NotStored as problem:
        reason = str(problem)
    except Exception:  # noqa: BLE001
        # The message of the error caught here may quote stored values, so it is not included in the reason
        # for holding the execution back.
        name = ".".join(failure.classes[0]) if failure.classes else "of a step"
        reason = f"the caught exception {name} cannot be rebuilt from its stored form"
    hold_back(reason)


def _error_of_old_format(failure: StepFailure, function: Any, hold_back: HoldBack) -> BaseException:
    """Rebuild an exception that an earlier release has stored.

    The exception's constructor is called, because the old format has no other way to restore fields that are
    implemented in C.
    """
    mro = tuple(
        (module, name, "generated" if "<locals>" in name else "name") for module, name in failure.classes
    )
    stored = StoredClass(mro=mro)  # type: ignore[arg-type]
    kind = ClassFinder(function, hold_back).find_exception(stored)
    if failure.members:
        return kind(
            *failure.args, [_error_of_old_format(member, function, hold_back) for member in failure.members]
        )
    error: BaseException
    try:
        error = kind(*failure.args)
    except Exception:  # noqa: BLE001 - the exception's constructor does not accept its own `args`
        error = allocate(kind, *failure.args)
    error.args = failure.args
    vars(error).update(failure.attributes)
    return error
