"""Steps that change their plain arguments. A re-run skips the step, and so lacks the change.

The plain collections and records that a function defined in the handler takes from it count as arguments.
Such a step's entry has the digests of its arguments as the step has left them. If the step has also returned
the changed argument, a re-run repeats the change. Otherwise a strict handler is held back.

So is a rollback, if a compensation was registered after that step or is given the changed object.
"""

import logging
from contextlib import suppress
from functools import partial
from types import FunctionType
from typing import Any, Final, cast

from flowfabric.codec.json_form import field_keys
from flowfabric.contracts.journal import CHANGED_ARGUMENTS_MAX, JournalEntry
from flowfabric.core.journal.contract import Rule
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.slips import Lack, Slip
from flowfabric.task.matching.fingerprints import fingerprinted_values, step_digest
from flowfabric.task.matching.user_values import SCALARS, record_fields
from flowfabric.task.runtime import Runtime
from flowfabric.task.step_definitions import unwrapped
from flowfabric.util.classes import is_a
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

LACKS_MAX: Final = 100
"""How many lacking changes a re-run keeps track of. The first that remains holds it back."""
_REMEDY: Final = "Let the step return the new value, or change a copy that it makes itself"


def captured_digest(runtime: Runtime, function: partial[Any]) -> int:
    """Return a digest of the handler's collections and records in a step's closure, or 0 without any."""
    captured = _captured(runtime, function)
    return step_digest("", fingerprinted_values(partial(id, *captured))) if captured else 0


def note_change(runtime: Runtime, call: JournalCall, function: partial[Any], result: Any) -> tuple[int, ...]:
    """Warn of a step that has changed its arguments, and return the digests for its entry."""
    if str(getattr(function.func, "__module__", "")).startswith("flowfabric."):
        return ()  # An integration's step keeps its own state in its closure.
    is_returned = result is not None and any(result is one for one in _arguments(runtime, function))
    # Only a re-run shows whether another branch has made the change. A map runs no code between its steps.
    if not is_returned and (call.gated is not call or not _has_siblings(call)):
        code = getattr(function.func, "__code__", None)
        warn(
            log,
            Code.ARGUMENT_CHANGED,
            f"the step {call.shown()} has changed its arguments or the handler's "
            "variables. A re-run lacks that change, and is held back if the handler is strict",
            Rule.DETERMINISM.advice(_REMEDY),
            place=call.name if code is None else repr(code),
        )
    return _digests(runtime, function)


def repeat_change(
    runtime: Runtime, call: JournalCall, entry: JournalEntry, function: partial[Any], returns: Any
) -> None:
    """Repeat a recorded step's change of the argument that it has returned, and note any other as a slip."""
    journal, recorded = runtime.journal, entry.changed_arguments
    if journal.claim.has_earlier_rules or (digests := _digests(runtime, function)) == recorded:
        return
    result = journal.value_of(entry, returns)
    [returned] = _digests(runtime, partial(id, result))
    for argument, now, then in zip(_arguments(runtime, function), digests, recorded, strict=False):
        if now != then == returned and type(argument) is type(result):
            with suppress(Exception):  # A field may be frozen.
                _overwrite(argument, result)
            break
    if not journal.holds_slips or len(journal.lacks) >= LACKS_MAX or _digests(runtime, function) == recorded:
        return
    step, found = journal.shown((entry.name, entry.ordinal)), journal.compensations.found
    reason = (
        f"{step} has changed its arguments or the handler's variables, and this re-run lacks that change, "
        "which new code cannot restore. If the rest of the run does not need it, `waive` the run"
    )
    slip = Slip(
        Rule.DETERMINISM.cited(reason, _REMEDY), f"the run goes on with the values from before {step}"
    )
    earlier_count = len(found)

    def concerns_rollback() -> bool:
        """Return whether a compensation was registered after the step, or is given one of its values."""
        changed = {id(one) for one in _arguments(runtime, function) if not is_a(one, SCALARS)}
        given = (
            id(value)
            for one in found.values()
            for value in _arguments(runtime, cast("partial[Any]", one.call))
        )
        return len(found) > earlier_count or not changed.isdisjoint(given)

    lack = Lack(slip, call.gated, lambda: _digests(runtime, function) != recorded, concerns_rollback)
    journal.lacks = [*journal.lacks, lack]
    if call.branch.is_in_step and not (_has_siblings(call) or runtime.leased.lease.is_rehearsal):
        journal.require_no_slip()  # The outer step would record a result that lacks the change.


def _has_siblings(call: JournalCall) -> bool:
    return call.branch.gate is not None and bool(call.branch.gate.code.branches)


def _captured(runtime: Runtime, function: partial[Any]) -> list[Any]:
    """Return the handler's plain collections and records in the closure of a function that it defines."""
    inner = unwrapped(function)[0]
    own = f"{getattr(runtime.run.function, '__qualname__', '')}.<locals>."
    if type(inner) is not FunctionType or not inner.__code__.co_qualname.startswith(own):
        return []
    values = []
    for cell in inner.__closure__ or ():
        with suppress(ValueError):  # The variable is not assigned yet.
            kind: Any = type(value := cell.cell_contents)
            is_plain = issubclass(kind, (list, dict, set)) or field_keys(kind) is not None
            if is_plain and runtime.outside_ids.isdisjoint((id(cell), id(value))):
                values.append(value)
    return values


def _arguments(runtime: Runtime, function: partial[Any]) -> list[Any]:
    """Return the values that ``_digests`` stands for."""
    given = [*function.args, *function.keywords.values()] or fingerprinted_values(
        function, runtime.outside_ids
    )
    return [*given, *_captured(runtime, function)][:CHANGED_ARGUMENTS_MAX]


def _digests(runtime: Runtime, function: partial[Any]) -> tuple[int, ...]:
    values = fingerprinted_values(partial(id, *_arguments(runtime, function)), runtime.outside_ids)
    # A closure may be left without any plain value, and an entry without digests would show no change.
    return tuple(runtime.leased.stored_fingerprint(step_digest("", [one])) for one in values) or (0,)


def _overwrite(argument: Any, changed: Any) -> None:
    if isinstance(argument, list):
        argument[:] = changed
    elif isinstance(argument, (dict, set)):
        argument.clear()
        argument.update(changed)
    else:
        for name, value in (record_fields(changed) or {}).items():
            if getattr(argument, name) != value:
                setattr(argument, name, value)
