"""Undoing the steps with ``undo=`` whose results a handler that has returned never got.

This happens at the end, because a retry reuses such a result. Each compensation runs under the key that it
has in a rollback, which therefore does not repeat it. The handler's remaining tasks begin no further call.

This includes the finished items of a cancelled ``map``, but no step that had returned to its branch. It comes
before the ``on_end`` functions, and each undone step gets a ``step_undone`` event.

A step that a sibling's failure has cancelled is not undone, or one bad item would undo a whole ``map``.
"""

import dataclasses
import dis
import inspect
import logging
from functools import partial
from types import CodeType
from typing import Any, cast

from flowfabric.contracts.journal import UndoneStep
from flowfabric.contracts.rollback import ClaimCompensationArgs, CompensationLeft
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.reruns.calls import engine_code
from flowfabric.task.calls.rollback import run_compensation
from flowfabric.task.journal.compensations import Compensation
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.shielded_steps import ShieldedSteps
from flowfabric.task.matching.bound_values import bound_digest
from flowfabric.task.runtime import Runtime
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


async def undo_withheld_steps(runtime: Runtime, shielded: ShieldedSteps, *, is_async: bool) -> None:
    """Undo the steps that the handler has given up, the last first, and warn of the withheld ones that stay.

    Raises:
        HeldBackInterrupt: a compensation has failed for good.
    """
    journal, compensations = runtime.journal, runtime.journal.compensations
    if runtime.leased.lease.is_interrupted:
        return
    _require_unused(runtime, shielded)
    if not (steps := _steps_to_undo(runtime, shielded)):
        return
    journal.root.caller = runtime.run.caller = runtime.run.task  # A sync handler's thread has ended.
    compensations.begin_without_rerun()
    with engine_code():
        await journal.save(journal.root_log)  # From now on, a re-run must give up the same steps.
    journal.root_log.is_frozen = True
    journal.root_log.gate.close()
    runtime.spending.exempt()
    scopes = journal.root.cancel_scopes
    assert compensations.undoing is not None
    journal.root.cancel_scopes += (compensations.undoing,)
    try:
        for step_key in steps:
            await _undo(runtime, shielded, step_key, is_async=is_async)
    finally:
        journal.root.cancel_scopes = scopes


def _steps_to_undo(runtime: Runtime, shielded: ShieldedSteps) -> list[JournalKey]:
    """Return the given-up steps in reverse order, except those whose compensations would undo another too."""
    found, keys = runtime.journal.compensations.found, shielded.undo_keys
    given_up = {}
    for step_key, is_given_up in shielded.withheld.items():
        if runtime.claim.has_earlier_rules:
            _warn(runtime, step_key, "an earlier release has had a part in the run")
        elif not is_given_up:
            _warn(runtime, step_key, "it was cancelled because a sibling failed")
        elif keys[step_key] in found:
            given_up[keys[step_key]] = step_key
    if not given_up:
        return []

    def effect_of(one: Compensation) -> object:
        # A digest knows a function by its name, which lambdas and the methods of several classes share.
        call = cast("partial[Any]", one.call)
        code = getattr(call.func, "__code__", None)
        if call.args and code is not None and _ignores_first_argument(call.func, code):
            call = partial(call.func, None, *call.args[1:], **call.keywords)
        return code, bound_digest(call, runtime.sources)

    kept = {effect_of(one) for key, one in found.items() if key not in given_up}
    steps = []
    for key in sorted(given_up, key=lambda key: -found[key].number):
        if effect_of(found[key]) in kept:
            _warn(runtime, given_up[key], "a step that the handler has got has an equal compensation")
        else:
            steps.append(given_up[key])
    return steps


def _ignores_first_argument(function: object, code: CodeType) -> bool:
    """Return whether a compensation never reads its first parameter, which is the step's result."""
    position = int(inspect.ismethod(function))
    if code.co_argcount <= position or "locals" in code.co_names:
        return False
    name = code.co_varnames[position]
    operands = (one.argval for one in dis.get_instructions(code) if "FAST" in one.opname)
    return name not in code.co_cellvars and not any(
        name in (one if type(one) is tuple else (one,)) for one in operands
    )


async def _undo(runtime: Runtime, shielded: ShieldedSteps, step_key: JournalKey, *, is_async: bool) -> None:
    journal, key = runtime.journal, shielded.undo_keys[step_key]
    if (undo_key := attachment_key(key, Role.UNDO, 0)) in journal.recorded:
        return
    claiming = ClaimCompensationArgs(**journal.work, name=key[0], ordinal=key[1], is_given_up=True)
    with engine_code():
        if isinstance(await runtime.leased.execute(claiming), CompensationLeft):
            return  # A fork or the original undoes it.
    # Without a shield, a cancellation would interrupt the compensation, and its rollback would repeat it.
    one = journal.compensations.found[key]
    one = one._replace(options=dataclasses.replace(one.options, shield=True))
    report = UndoneStep(name=step_key[0], ordinal=step_key[1])
    try:
        await run_compensation(runtime, undo_key, one, is_async=is_async, undone_step=report)
    except Exception as error:
        step, name = journal.shown(step_key), one.name
        log.exception("%r of %s has failed for good", name, runtime.execution_id)
        if not runtime.claim.is_strictness_waived:
            runtime.leased.lease.hold_back(
                f"the handler has given up the step {step}, but its compensation {name!r} has raised "
                f"{type(error).__name__}. Repair the compensation, or undo the step by hand and waive",
                if_waived=f"the run completes even if {step} is not undone",
            )
        _warn(runtime, step_key, "its compensation has failed, and the run is waived")


def _require_unused(runtime: Runtime, shielded: ShieldedSteps) -> None:
    """Hold the run back if changed code has used the result of a step that an earlier run has undone."""
    journal = runtime.journal
    for step_key, key in shielded.undo_keys.items() if runtime.matcher.is_rerun else ():
        entry = journal.recorded.get(attachment_key(key, Role.UNDO, 0))
        is_used = entry is not None and entry.compensation is None and step_key not in shielded.withheld
        if is_used and not runtime.claim.is_strictness_waived:
            step = journal.shown(step_key)
            runtime.leased.lease.hold_back(
                f"the handler has used the result of {step}, which was given up and undone before this "
                "re-run. Restore the code that cancelled it",
                if_waived=f"the run completes, although {step} is undone",
            )


def _warn(runtime: Runtime, step_key: JournalKey, cause: str) -> None:
    claim = runtime.claim
    warn(
        log,
        Code.CANCELLED_STEP_KEPT,
        f"{claim.execution_id} ({claim.execution_kind!r}) completes without undoing the cancelled step "
        f"{runtime.journal.shown(step_key)}: {cause}",
        "If its effect must not stay, undo it by hand, or let the run fail in this case",
    )
