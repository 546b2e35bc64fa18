"""Reservations as a handler holds them: made before a paid call, and settled when its block is left.

The rules this module keeps:

- A block with steps or children pays in them. Its reservation lasts over waits and is settled once. A later
  run passes over the block, and reserves again only before a step that the earlier reservation cannot cover.
- A block without any is the paid call itself, so it counts each time that it runs.
- The journal says which kind a block is and what it holds: see ``BlockState``. A block inside a step writes
  nothing unless it has steps of its own.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final, Self

import msgspec

from flowfabric import errors
from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.check import check
from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.journal import JournalKind, RecordStepArgs
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.spending import OverLimit, ReserveUsageArgs, SettleUsageArgs
from flowfabric.engine.ids import new_uuid4
from flowfabric.handlers.branches import current_branch, current_caller, current_tries, is_inside_step
from flowfabric.task.entries import beside, label_of
from flowfabric.task.reserved_blocks import enclosing_reservations
from flowfabric.task.step_values import step_bytes
from flowfabric.util.arguments import amounts as checked_amounts
from flowfabric.util.arguments import refusal, require

if TYPE_CHECKING:
    from flowfabric.task.base import Claimed

Amounts = dict[str, int]

NAME: Final = "usage (reservation)"
"""The name of a block in the journal."""
STATE: Final = " state"
"""Follows a block's place in the names of the entries that say how its state has changed."""

_RESERVATION_IDS: Final = uuid.UUID("3c1f6f0e-7a52-4d0b-9d5e-8a4b2c7e91f3")


class BlockState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A journal entry about a block. The latest one applies.

    Attributes:
        execution_id: who wrote it. A fork does not hold the reservation of its original.
        attempt_index: the attempt that wrote it.
        reservation_id: the reservation that the block holds; empty if it holds none.
        step: the step that begins under it. One that begins again in another attempt was cut off.
        counted: the part of the block's cost that earlier reservations have counted.
        has_raised: whether the block was left with an exception, so that a retry may settle more.
    """

    execution_id: str
    attempt_index: int
    reservation_id: str = ""
    step: str = ""
    counted: Amounts = {}
    has_raised: bool = False


class Reservation:
    """Amounts that are held while a paid call runs; see ``Task.reserve``."""

    def __init__(self, task: Claimed, budget: str | None, amounts: Amounts) -> None:
        if not checked_amounts(amounts, "amounts"):
            raise refusal("amounts", amounts, "at least one, as in reserve(tokens=4_000)")
        if budget is not None:
            require(budget, str, "budget", "the name or id of a budget")
        self._task, self._journal = task, task._journal
        self._budget = budget
        self._amounts = amounts
        named = task._budget_ids if budget is None else [budget_id_of(task._leased.namespace, budget)]
        self._accounts: list[str | None] = [*sorted(named), None]
        """The budgets, then None for the execution's costs. In one order, two cannot refuse each other."""
        self._is_open = False
        self._spent: Amounts = {}
        self._at_work = ExitStack()

    def settle(self, **amounts: int) -> None:
        """Say what the block has cost. It counts in full when the block is left, also past a limit.

        Called again, the later amount of a dimension counts.

        Raises:
            InvalidInput: an amount is negative or no whole number.
            RuntimeError: the block has been left.
        """
        if not self._is_open:
            raise RuntimeError("settle() belongs inside the block of task.reserve()")
        spent = {**self._spent, **checked_amounts(amounts, "amounts")}
        check(SettleUsageArgs(execution_id=self._task.execution_id, reservation_id=NAME, spent=spent))
        self._spent = spent

    async def __aenter__(self) -> Self:
        await self._enter()
        self._open()
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        with self._at_work:
            await self._leave(has_raised=raised is not None)

    # Entering

    async def _enter(self) -> None:
        """Reserve, unless an earlier run has done so for the steps of this block."""
        if self._is_open:
            raise RuntimeError("this reservation is in use; call task.reserve() for each paid call")
        self._load()
        try:
            if is_inside_step():
                await self._enter_in_step()
            else:
                await self._enter_outside_steps()
            if not self._has_steps:
                await self._task._leased.confirm()  # as before a step: the block may be the paid call
        except BaseException:
            if self._id != self._inherited_id:  # it was cancelled on its way into the block
                with suppress(errors.FlowFabricError):
                    await self._settle(self._id, {})
            raise

    def _load(self) -> None:
        """Take the next place, and read what earlier runs have recorded about it."""
        journal = self._journal
        self._place = journal.next_place(NAME, alike=str(sorted(self._amounts.items())))
        places = [
            self._place,
            *(beside(self._place, STATE, n) for n in range(journal.count(self._place, STATE))),
        ]
        entries = [entry for place in places if (entry := journal.get(place, JournalKind.STEP)) is not None]
        self._states: list[BlockState] = [journal.value_of(entry, BlockState) for entry in entries]
        self._changes = len(places) - 1
        self._level = _step_level()
        self._spent = {}
        self._lock = asyncio.Lock()
        self._has_steps = any(state.step for state in self._states)
        self._has_results = self._has_begun_steps = False
        last = self._states[-1] if self._states else self._state()
        self._counted = last.counted
        self._id = self._inherited_id = (
            last.reservation_id if last.execution_id == self._task.execution_id else ""
        )
        """The reservation that it holds, and the one that an earlier run has left to it."""
        self._begun = {
            state.step: state.attempt_index for state in self._states if state.reservation_id == self._id
        }
        """The steps that have begun under that reservation, each with its attempt."""

    async def _enter_in_step(self) -> None:
        async with self._journal.unjournalled("reserve"):
            if not self._has_steps:
                await self._task._begin()
                await self._reserve(new_uuid4())
                self._task._spending.note_payment()

    async def _enter_outside_steps(self) -> None:
        task, journal, claim = self._task, self._journal, self._task._claim
        async with journal.call(self._place, is_optional=True) as call:
            await call.raise_stored_failure()
            entry = journal.find(self._place, JournalKind.STEP)
            if entry is None:
                # Earlier releases recorded no blocks. They have counted those before a recorded step.
                if not (self._has_steps or (journal.run.has_old_names and journal.guard.unreached_steps())):
                    await task._begin()
                    await task._spending.until_open()
                    key = f"{task.idempotency_key}/{label_of(self._place)!a}"
                    await self._reserve(str(uuid.uuid5(_RESERVATION_IDS, key)))
                    self._states.append(self._state(reservation_id=self._id))
                    await journal.record_value(self._place, self._states[-1], BlockState)
                return
            call.ended_at(entry.recorded_at, is_wait=False)
            is_same_attempt = self._states[-1].attempt_index == claim.attempt_index
            if self._has_steps or (self._id and (is_same_attempt or claim.rollback is not None)):
                return
            # Its code runs again. An attempt that continues has to take the same way, so it is not refused.
            self._id = self._inherited_id = ""
            if not claim.resumed:
                await task._spending.until_open()
            await self._reserve(new_uuid4(), is_forced=claim.resumed)
            if not claim.resumed and claim.rollback is None:
                await self._record(reservation_id=self._id)

    def _open(self) -> None:
        """Begin the block, in the context and the thread of its code."""
        self._is_open = True
        enclosing_reservations.set((*(one for one in enclosing_reservations.get() if one._is_open), self))
        self._at_work.enter_context(self._task._run.in_step(current_caller()))

    # The steps in the block

    def _is_around_caller(self) -> bool:
        """Whether the calling code is in the block, and not in one of its steps."""
        return self._is_open and self._level == _step_level()

    def _note_result(self) -> None:
        """A step in the block is answered from the journal."""
        self._has_steps = self._has_results = True

    async def _cover(self, step: str) -> None:
        """Return once a reservation is held for a step that is about to begin, and that is on record."""
        attempt_index = self._task._claim.attempt_index
        while True:
            async with self._lock:
                if self._id and self._begun.get(step, attempt_index) != attempt_index:
                    await self._settle(self._id, self._worst_case())
                    self._id = ""
                wanted = None
                if not self._id:
                    self._begun = {}
                    self._counted = _largest(self._counted, self._spent) if self._has_results else {}
                    wanted = await self._try_to_reserve(new_uuid4(), self._uncounted(self._amounts))
                if wanted is None:
                    await self._record_step(step)
                    return
            await self._task._spending.wait_for(wanted)

    async def _record_step(self, step: str) -> None:
        if step in self._begun:
            return
        if not self._has_steps:  # a worker that died in the block before its first step has paid nothing
            for earlier_id in {state.reservation_id: None for state in self._states}:
                await self._settle("" if earlier_id == self._id else earlier_id, {})
        self._has_steps = self._has_begun_steps = True
        await self._record(reservation_id=self._id, step=step, counted=self._counted)
        self._begun[step] = self._task._claim.attempt_index

    # Leaving

    async def _leave(self, *, has_raised: bool) -> None:
        """Settle, unless the handler leaves its worker and a later run comes back into the block."""
        self._is_open = False
        leased = self._task._leased
        is_cut_off = has_raised and (leased.is_ending() or bool(self._journal.compensations.replaying()))
        comes_back = leased.lease.is_given_up or leased.held_back is not None
        async with self._journal.unjournalled("settle"):
            if is_cut_off and comes_back and self._is_on_record:
                return
            if is_cut_off and leased.is_ending() and self._has_steps:
                leaving = self._stop()
            else:
                cost = self._spent if has_raised and not is_cut_off else {**self._amounts, **self._spent}
                leaving = self._count(cost, has_raised=has_raised, is_cut_off=is_cut_off)
            await asyncio.shield(leaving)

    async def _stop(self) -> None:
        """A step may be cut off at an unknown cost. The next run must know before the reservation is gone."""
        if self._has_begun_steps:
            with suppress(errors.FlowFabricError):
                await self._record(counted=self._counted)
                await self._settle(self._id, self._worst_case())

    async def _count(self, cost: Amounts, *, has_raised: bool, is_cut_off: bool) -> None:
        """Count the part of the block's cost that no earlier run has counted."""
        may_reserve = not (is_cut_off or self._task._leased.is_ending())
        is_on_record, has_raised_before = self._is_on_record, self._states and self._states[-1].has_raised
        if self._has_steps:
            more = self._uncounted(cost)
            if not self._id and has_raised_before and any(more.values()) and may_reserve:
                await self._try_to_reserve(new_uuid4(), more, is_forced=True)
                is_on_record = True
            has_run_steps = any(state.step for state in self._states)
            await self._settle(self._id, more if has_run_steps else {})
        else:
            if self._id == self._inherited_id and may_reserve:  # that one is for the run that left it
                await self._settle(self._id, cost)
                await self._try_to_reserve(new_uuid4(), self._amounts, is_forced=True)
            await self._settle(self._id, cost)
            if any(cost.values()):
                self._task._spending.note_payment()
        if is_on_record and self._task._claim.rollback is None:
            with suppress(errors.FlowFabricError):  # a later run settles again, which changes nothing
                await self._record(counted=_largest(self._counted, cost), has_raised=has_raised)

    @property
    def _is_on_record(self) -> bool:
        """Whether a later run would take over the reservation that it holds."""
        return bool(self._id and self._states and self._states[-1].reservation_id == self._id)

    def _uncounted(self, cost: Amounts) -> Amounts:
        return {name: max(amount - self._counted.get(name, 0), 0) for name, amount in cost.items()}

    def _worst_case(self) -> Amounts:
        return self._uncounted(_largest(self._amounts, self._spent))

    # Commands

    async def _reserve(self, reservation_id: str, *, is_forced: bool = False) -> None:
        """Reserve all amounts, waiting for budgets that ask for that."""
        while wanted := await self._try_to_reserve(reservation_id, self._amounts, is_forced=is_forced):
            await self._task._spending.wait_for(wanted)

    async def _try_to_reserve(
        self, reservation_id: str, amounts: Amounts, *, is_forced: bool = False
    ) -> HeadroomWait | None:
        """Reserve in all accounts or in none. Returns what to wait for before asking again, if anything.

        Raises:
            BudgetExceeded: an account refuses.
        """
        task, asked = self._task, self._accounts[:0]
        with task._run.in_step(current_caller()):
            try:
                for budget_id in self._accounts:
                    asked.append(budget_id)
                    command = ReserveUsageArgs(
                        execution_id=task.execution_id,
                        fence=task._fence,
                        reservation_id=reservation_id,
                        amounts=amounts,
                        budget_id=budget_id,
                        known_dimensions_only=self._budget is None,
                        step=current_step() if budget_id is None else "",
                        is_lasting=not self._level[1],
                        is_forced=is_forced,
                        own_amounts=self._held_around(budget_id),
                    )
                    if isinstance(refused := await task._leased.execute(command), OverLimit):
                        break
                else:
                    self._id = reservation_id
                    return None
            except BaseException:
                with suppress(errors.FlowFabricError):
                    await self._settle(reservation_id, {}, asked)
                raise
            await self._settle(reservation_id, {}, asked[:-1])
        if refused.on_hard_limit is OnHardLimit.CANCEL and budget_id in task._budget_ids:
            await task._give_back()  # the cancellation is on its way, and a failure must not overtake it
        if budget_id is None or refused.on_hard_limit is not OnHardLimit.PAUSE:
            raise exceeded(refused, is_own=budget_id is None)
        amount = amounts.get(refused.dimension, 0)
        return HeadroomWait(budget_id=budget_id, dimension=refused.dimension, amount=amount)

    def _held_around(self, budget_id: str | None) -> Amounts:
        """What enclosing blocks hold in an account."""
        held: Counter[str] = Counter()
        for one in enclosing_reservations.get():
            if one is not self:
                held.update(one._held_in(budget_id))
        return dict(held)

    def _held_in(self, budget_id: str | None) -> Amounts:
        is_held = self._is_open and self._id and budget_id in self._accounts
        return self._uncounted(self._amounts) if is_held else {}

    async def _settle(
        self, reservation_id: str, spent: Amounts, accounts: list[str | None] | None = None
    ) -> None:
        task = self._task
        commands = [
            SettleUsageArgs(
                execution_id=task.execution_id, reservation_id=reservation_id, spent=spent, budget_id=account
            )
            for account in (self._accounts if accounts is None else accounts)
            if reservation_id
        ]
        await asyncio.shield(asyncio.gather(*map(task._leased.execute_unfenced, commands)))

    def _state(self, **fields: Any) -> BlockState:
        claim = self._task._claim
        return BlockState(execution_id=claim.execution_id, attempt_index=claim.attempt_index, **fields)

    async def _record(self, **fields: Any) -> None:
        """Append a state to the journal. It is also tried once the handler is being stopped."""
        leased, state = self._task._leased, self._state(**fields)
        (name, ordinal), self._changes = beside(self._place, STATE, self._changes), self._changes + 1
        self._states.append(state)
        value = step_bytes(name, state, BlockState)
        command = RecordStepArgs(**self._journal.work, name=name, ordinal=ordinal, value=value)
        execute = leased.execute if self._is_open else leased.execute_unfenced
        self._journal.keep((await asyncio.shield(execute(command))).entry)


def _step_level() -> tuple[int, bool]:
    """How deep in steps the calling code is. The notifications of an approval count as inside a step."""
    return len(current_tries()), is_inside_step()


def _largest(one: Amounts, other: Amounts) -> Amounts:
    return {name: max(one.get(name, 0), other.get(name, 0)) for name in one | other}


def exceeded(limit: OverLimit, *, is_own: bool) -> errors.BudgetExceeded:
    """What a handler gets to see of a hard limit."""
    used = f"{limit.current_usage} of {limit.hard_limit} {limit.dimension} are spent or reserved"
    return errors.BudgetExceeded(
        f"The limits of {limit.name} leave no room for this amount: {used}. Replay it with higher limits."
        if is_own
        else f"The budget {limit.name!r} leaves no room for this amount: {used}. "
        "Raise it or wait for its reset.",
        name=limit.name,
        dimension=limit.dimension,
        current_usage=limit.current_usage,
        hard_limit=limit.hard_limit,
        is_final=True,
    )


def current_step() -> str:
    """The innermost step that this code runs in, as ``name[ordinal]``; empty outside of steps."""
    branch = current_branch()
    path = branch.path if branch is not None and branch.is_in_step else ""
    return path[: path.rfind("] > ") + 1][-NAME_CHARS_MAX:]
