"""Budget reservations in a handler: made before a paid call, and settled when the ``reserve`` block ends.

- If a block contains steps or children, they are assumed to make the paid calls. The reservation persists
  across waits and is settled once. A re-run makes a new reservation only before a step that the earlier
  reservation cannot cover.
- A block without steps or children is treated as making the paid call itself, so it is charged every time it
  runs.
- The journal records which of these two cases applies to each block, and the block's reservation; see
  ``BlockState``. A block inside a step writes no entries unless it contains steps.
- A block's cost includes the paid calls that integrations meter inside it; see ``paid_calls``. Its
  reservation covers them as far as it reaches, and they charge the excess themselves.
- The ``requests`` of a block cover each of its steps once; see ``further_tries``.

An uncaught ``BudgetExceeded`` fails the run without a retry, because a retry could pay again. That also holds
when it is the ``__cause__`` of any exception but ``Retry``.
"""

import asyncio
import uuid
from collections import Counter
from contextlib import ExitStack, suppress
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.check import check
from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.spending import OverLimit, ReserveUsageArgs, SettleUsageArgs, WantedAmount
from flowfabric.core.journal.roles import Role, enclosing_calls
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.outages import may_pass
from flowfabric.reruns.branches import current_branch, current_caller, current_tries, is_inside_step
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.entries import attachment_key, label_of
from flowfabric.task.journal.reserved_blocks import enclosing_reservations, open_block_ids
from flowfabric.task.journal.step_values import step_bytes
from flowfabric.task.leases.lease import Phase
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.runtime import Runtime
from flowfabric.util.arguments import amounts as checked_amounts
from flowfabric.util.arguments import refusal, require

Amounts = dict[str, int]

NAME: Final = "usage (reservation)"
"""The journal name of a ``task.reserve`` block."""

REQUESTS: Final = "requests"
"""The dimension whose reserved amount counts even if the block raises, unless the block settles it."""

ANSWER_S: Final = 0.25
"""How long a cancelled call may still wait for a reservation's answer once the lease or the drain is over."""

_RESERVATION_IDS: Final = uuid.UUID("3c1f6f0e-7a52-4d0b-9d5e-8a4b2c7e91f3")


class BlockState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A journal entry that describes a ``task.reserve`` block. Only a block's latest entry is in effect.

    Attributes:
        execution_id: the execution that wrote the entry. A fork does not inherit the reservation of the
            execution that it was forked from.
        attempt_index: the attempt that wrote the entry.
        reservation_id: the block's current reservation, or an empty string if it has none.
        step: the step that is starting under the reservation. If the same step starts again in another
            attempt, it must have been interrupted.
        counted: the part of the block's cost that was already charged through earlier reservations.
        has_raised: whether the block ended with an exception, in which case a retry may report a higher cost.
        inner: the cost of the paid calls that integrations have metered inside the block.
    """

    execution_id: str
    attempt_index: int
    reservation_id: str = ""
    step: str = ""
    counted: Amounts = {}
    has_raised: bool = False
    inner: Amounts = {}


class ReserveBlock:
    """One ``task.reserve`` block, and its reservation in the budgets."""

    _host = ""
    """See ``ReserveUsageArgs``."""

    def __init__(self, runtime: Runtime, budget: str | None, amounts: Amounts) -> None:
        if not checked_amounts(amounts, "amounts"):
            raise refusal("amounts", amounts, "at least one, as in reserve(tokens=4_000)")
        if budget is not None:
            require(budget, str, "budget", "the name or id of a budget")
        self._runtime, self._journal = runtime, runtime.journal
        self._budget = budget
        self._amounts = amounts
        named = runtime.budget_ids if budget is None else [budget_id_of(runtime.leased.namespace, budget)]
        self._accounts: list[str | None] = [*sorted(named), None]
        """The accounts to reserve in: the sorted budget ids, followed by None for the execution's own limits.

        The fixed order keeps two concurrent reservations from blocking each other.
        """
        self.is_open = False
        self._retry_at: int | None = None
        self._has_stayed = False
        """Whether a wait for a budget has ended without the handler leaving its worker."""
        self._spent: Amounts = {}
        self._inner: Amounts = {}
        self._lent: Counter[str] = Counter()
        """The reserved amounts on which running paid calls inside the block rely."""
        self._spent_requests: Counter[str] = Counter()
        """For each reservation's id, the requests that ``spend_requests`` has taken out of it."""
        self._short_steps: dict[str, int] = {}
        """The steps whose next try waits for requests, each with its share; see ``further_tries``."""
        self._spare = self._refilled_at = 0
        """The requests that the latest refill has reserved for other steps' failed tries, and its time."""
        self.at_work = ExitStack()
        """Marks the handler as busy from ``open`` until the block has been left."""

    def settle(self, amounts: Amounts) -> None:
        """Implement ``Reservation.settle``."""
        if not self.is_open:
            raise RuntimeError("settle() must be called inside the block of task.reserve()")
        spent = {**self._spent, **checked_amounts(amounts, "amounts")}
        check(SettleUsageArgs(execution_id=self._runtime.execution_id, reservation_id=NAME, spent=spent))
        self._spent = spent

    # Entering the block

    async def enter(self) -> None:
        """Reserve the amounts, unless an earlier run has reserved them for this block's steps."""
        if self.is_open:
            raise RuntimeError(
                "this reservation is in use already; call task.reserve() again for each paid call"
            )
        self._load()
        try:
            if is_inside_step():
                await self._enter_in_step()
            else:
                await self._enter_outside_steps()
            if not self._has_steps:
                # The block itself may make the paid call, so check that the lease is still valid, as a step
                # does.
                await self._runtime.leased.confirm()
        except BaseException:
            if self.reservation_id != self._inherited_id:
                # Entering the block failed or was cancelled after the amounts were reserved, so release them.
                with suppress(errors.FlowFabricError):
                    await self._settle(self.reservation_id, {})
            raise

    def _load(self) -> None:
        """Allocate the block's journal key, and load the states that earlier runs recorded for it."""
        journal = self._journal
        self._journal_key = journal.next_key(
            NAME,
            alike=str(sorted(self._amounts.items())),
            fingerprint=digest_of,
            arguments=self._amounts,
            repetition=Repetition.HARMLESS,
        )
        self.block_id = uuid.uuid5(_RESERVATION_IDS, ascii(label_of(self._journal_key))).hex
        self._changes = journal.count(self._journal_key, Role.RESERVATION_STATE)
        changes = (attachment_key(self._journal_key, Role.RESERVATION_STATE, n) for n in range(self._changes))
        first = journal.get(self._journal_key, Role.RESERVATION)
        entries = [*([first] if first else []), *(journal.recorded[journal_key] for journal_key in changes)]
        self._states: list[BlockState] = [journal.value_of(entry, BlockState) for entry in entries]
        self._level = _step_level()
        self._spent = {}
        self._lock = asyncio.Lock()
        self._has_steps = any(state.step for state in self._states)
        self._has_results = self._has_begun_steps = self._has_reached_step = False
        last = self._states[-1] if self._states else self._state()
        self._counted, self._inner = last.counted, last.inner
        self.reservation_id = self._inherited_id = (
            last.reservation_id if last.execution_id == self._runtime.execution_id else ""
        )
        """The ids of the block's current reservation and of the reservation that an earlier run made."""
        self._begun = {
            state.step: state.attempt_index
            for state in self._states
            if state.reservation_id == self.reservation_id
        }
        """The steps that have started under the current reservation, each with its attempt index."""

    async def _enter_in_step(self) -> None:
        async with self._journal.unjournalled("reserve"):
            if not self._has_steps:
                await self._runtime.begin()
                await self._reserve(new_uuid4())
                self._runtime.spending.note_payment()

    async def _enter_outside_steps(self) -> None:
        runtime, journal, claim = self._runtime, self._journal, self._runtime.claim
        async with journal.addable(self._journal_key) as call:
            await call.raise_stored_failure()
            entry = journal.find(self._journal_key, Role.RESERVATION)
            if entry is None:
                # Earlier releases wrote no journal entries for `reserve` blocks. If an old journal has a
                # recorded step after this block, the block was already charged.
                if not (self._has_steps or (journal.run.has_old_names and runtime.matcher.unreached_steps())):
                    await runtime.begin()
                    await runtime.spending.until_open()
                    key = f"{runtime.idempotency_key}/{label_of(self._journal_key)!a}"
                    await self._reserve(str(uuid.uuid5(_RESERVATION_IDS, key)))
                    self._states.append(self._state(reservation_id=self.reservation_id))
                    await journal.record_value(
                        self._journal_key, Role.RESERVATION, self._states[-1], BlockState
                    )
                return
            call.ended_at(entry.recorded_at, is_wait=False)
            is_same_attempt = self._states[-1].attempt_index == claim.attempt_index
            if self._has_steps or (self.reservation_id and (is_same_attempt or claim.rollback is not None)):
                return
            # The block's code runs again, so it needs a new reservation. In a resumed attempt, the
            # reservation is granted even if it exceeds a limit, because the handler must take the same code
            # path as before.
            self.reservation_id = self._inherited_id = ""
            if not claim.resumed:
                await runtime.spending.until_open()
            await self._reserve(new_uuid4(), is_forced=claim.resumed)
            if not claim.resumed and claim.rollback is None:
                await self._record(reservation_id=self.reservation_id)

    def open(self) -> None:
        """Mark the ``reserve`` block as open.

        This must be called in the thread and context in which the block's body runs.
        """
        self.is_open = True
        enclosing_reservations.set(
            (*(block for block in enclosing_reservations.get() if block.is_open), self)
        )
        self.at_work.enter_context(self._runtime.run.in_step(current_caller()))

    # The steps in the block

    def is_around_caller(self) -> bool:
        """Return whether the calling code is directly in this ``reserve`` block, not in a step inside it."""
        if (branch := current_branch()) is not None and branch.run is not self._runtime.run:
            return False  # A thread that the block has started is working for another run.
        return self.is_open and self._level == _step_level()

    def note_step(self, *, has_result: bool) -> None:
        """Record that the ``reserve`` block has reached a step, whose result may be in the journal."""
        self._has_reached_step = True
        if has_result:
            self._has_steps = self._has_results = True

    async def cover(self, step: str) -> None:
        """Wait until a reservation is held and recorded for a step that is about to start."""
        attempt_index = self._runtime.claim.attempt_index
        while True:
            async with self._lock:
                if self.reservation_id and self._begun.get(step, attempt_index) != attempt_index:
                    await self._settle(self.reservation_id, self._worst_case())
                    self.reservation_id = ""
                headroom = None
                if not self.reservation_id:
                    self._begun = {}
                    if self._has_results:
                        self._counted = largest(self._counted, self._own_cost(self._spent))
                    else:
                        self._counted, self._inner = {}, {}
                    headroom = await self._try_to_reserve(new_uuid4(), self._uncounted(self._amounts))
                if headroom is None:
                    await self._record_step(step)
                    return
            await self._wait_for(headroom)

    async def _record_step(self, step: str) -> None:
        if step in self._begun:
            return
        if not self._has_steps:
            # This is the block's first step. Earlier runs that died before reaching this step made no paid
            # call, so release their reservations.
            for earlier_id in {state.reservation_id: None for state in self._states}:
                await self._settle("" if earlier_id == self.reservation_id else earlier_id, {})
        self._has_steps = self._has_begun_steps = True
        await self._record(reservation_id=self.reservation_id, step=step, counted=self._counted)
        self._begun[step] = self._runtime.claim.attempt_index

    async def spend_requests(self, total: int) -> dict[str, int]:
        """Settle reserved requests ahead of the block's end. Return the totals by budget, if it has ``per``.

        A request cannot expire while it is reserved. So if blocks kept their used requests while they wait
        for further ones, they would wait for each other.
        """
        runtime, reservation_id, windows = self._runtime, self.reservation_id, {}
        for budget_id in filter(None, self._accounts if reservation_id else ()):
            command = SettleUsageArgs(
                execution_id=runtime.execution_id,
                reservation_id=reservation_id,
                spent={REQUESTS: total},
                budget_id=budget_id,
                is_partial=True,
            )
            if (outcome := await runtime.leased.execute(command)).has_window:
                windows[budget_id] = outcome.settled.get(REQUESTS, 0)
        self._spent_requests[reservation_id] = max(self._spent_requests[reservation_id], total)
        return windows

    def id_within(self, step: str) -> str:
        """Return an id for a step's own reservation in the block, which is the same in every re-run."""
        return uuid.uuid5(_RESERVATION_IDS, ascii((self.block_id, step))).hex

    # The paid calls in the block

    def _lend(self, name: str, amount: int) -> int:
        """Set a part of the reservation aside for a paid call, and return its size."""
        lent = min(amount, max(self._room(name) - self._lent[name], 0))
        self._lent[name] += lent
        return lent

    def _include(self, name: str, amount: int) -> int:
        """Add a paid call's cost to the block's, and return the part that the block will charge."""
        covered = min(amount, self._room(name))
        self._inner = self._inner | {name: self._inner.get(name, 0) + amount}
        return covered

    async def _record_inner(self) -> None:
        if self._is_stored and self._runtime.claim.rollback is None:
            with suppress(errors.FlowFabricError):
                await self._record(is_fenced=False, reservation_id=self.reservation_id, counted=self._counted)

    def _room(self, name: str) -> int:
        return max(self._amounts.get(name, 0) - self._inner.get(name, 0), 0)

    def _own_cost(self, cost: Amounts) -> Amounts:
        """Return the block's cost without the excess that the paid calls inside it have charged."""
        return {
            name: amount - max(self._inner.get(name, 0) - self._amounts.get(name, 0), 0)
            for name, amount in largest(cost, self._inner).items()
        }

    # Leaving the block

    async def leave(self, *, has_raised: bool) -> None:
        """Settle the reservation, unless the handler is suspending and a re-run will re-enter the block."""
        self.is_open = False
        leased = self._runtime.leased
        is_cut_off = has_raised and (
            leased.lease.is_interrupted or bool(self._journal.compensations.replaying())
        )
        comes_back = leased.lease.phase in (Phase.SUSPENDED, Phase.HELD_BACK)
        async with self._journal.unjournalled("settle"):
            if is_cut_off and comes_back and self._is_stored:
                return
            if is_cut_off and leased.lease.is_interrupted and self._has_steps:
                leaving = self._stop()
            else:
                # A block that is cut off before its first step may begin has paid nothing.
                is_unpaid = self._has_reached_step and not self._has_steps
                is_known = has_raised and (is_unpaid or not is_cut_off)
                # A provider counts a request that it refuses, or that is abandoned, towards its limit too.
                sent = (
                    {} if is_unpaid or REQUESTS not in self._amounts else {REQUESTS: self._amounts[REQUESTS]}
                )
                cost = (sent if is_known else self._amounts) | self._spent
                leaving = self._count(self._own_cost(cost), has_raised=has_raised, is_cut_off=is_cut_off)
            try:
                await asyncio.shield(leaving)
            except errors.FlowFabricError as error:
                # A stopped handler waits for no outage. The reservation is then settled like a dead worker's.
                if not (leased.lease.is_interrupted and may_pass(error)):
                    raise

    async def _stop(self) -> None:
        """Charge the worst-case cost for an interrupted step, whose actual cost is unknown.

        The block's state is journalled before the reservation is settled, so that the next run never relies
        on a reservation that no longer exists.
        """
        if self._has_begun_steps:
            with suppress(errors.FlowFabricError):
                await self._record(counted=self._counted)
                await self._settle(self.reservation_id, self._worst_case())

    async def _count(self, cost: Amounts, *, has_raised: bool, is_cut_off: bool) -> None:
        """Charge the part of the ``reserve`` block's cost that no earlier run has charged."""
        may_reserve = not (is_cut_off or self._runtime.leased.lease.is_interrupted)
        is_stored, has_raised_before = self._is_stored, self._states and self._states[-1].has_raised
        if self._has_steps:
            more = self._uncounted(cost)
            if not self.reservation_id and has_raised_before and any(more.values()) and may_reserve:
                await self._try_to_reserve(new_uuid4(), more, is_forced=True)
                is_stored = True
            has_run_steps = any(state.step for state in self._states)
            await self._charge(more if has_run_steps else {})
        else:
            if self.reservation_id == self._inherited_id and may_reserve:
                # The reservation inherited from an earlier run covers that run's cost, so this run needs a
                # new reservation.
                await self._settle(self.reservation_id, cost)
                await self._try_to_reserve(new_uuid4(), self._amounts, is_forced=True)
            await self._charge(cost)
            if any(cost.values()):
                self._runtime.spending.note_payment()
        if is_stored and self._runtime.claim.rollback is None:
            # If this write fails, a re-run settles the reservation again, which is idempotent.
            with suppress(errors.FlowFabricError):
                await self._record(counted=largest(self._counted, cost), has_raised=has_raised)

    async def _charge(self, cost: Amounts) -> None:
        await self._settle(self.reservation_id, cost)

    def _share(self, _account: str | None, amounts: Amounts) -> Amounts:
        """Return the part of the amounts that this block itself reserves in an account, or charges to it."""
        return amounts

    def _if_limited(self, _account: str | None, _amounts: Amounts) -> Amounts:
        """Return the further part of the amounts that counts only if the execution's own limits name it."""
        return {}

    @property
    def _is_stored(self) -> bool:
        """Whether the current reservation is in the journal, so that a re-run would inherit it."""
        return bool(
            self.reservation_id and self._states and self._states[-1].reservation_id == self.reservation_id
        )

    def _uncounted(self, cost: Amounts) -> Amounts:
        return {name: max(amount - self._counted.get(name, 0), 0) for name, amount in cost.items()}

    def _worst_case(self) -> Amounts:
        return self._uncounted(self._own_cost(largest(self._amounts, self._spent)))

    # Commands to the engine

    async def _reserve(self, reservation_id: str, *, is_forced: bool = False) -> None:
        """Reserve all amounts. If a budget has too little headroom and its policy is to pause, wait."""
        while headroom := await self._try_to_reserve(reservation_id, self._amounts, is_forced=is_forced):
            await self._wait_for(headroom)

    async def _wait_for(self, headroom: HeadroomWait) -> None:
        await self._runtime.spending.wait_for(headroom, self._retry_at)
        self._has_stayed = True

    async def _try_to_reserve(
        self, reservation_id: str, amounts: Amounts, *, is_forced: bool = False
    ) -> HeadroomWait | None:
        """Try to reserve the amounts in all budgets and in the execution's own limits.

        Return None on success. If a budget has too little headroom and its policy is to pause, release the
        amounts reserved so far, and return a description of the headroom to wait for.

        Raises:
            BudgetExceeded: a budget or one of the execution's own limits refused the reservation.
        """
        runtime, tried = self._runtime, self._accounts[:0]
        sending: asyncio.Task[Any] | None = None
        with runtime.run.in_step(current_caller()):
            try:
                for budget_id in self._accounts:
                    tried.append(budget_id)
                    command = ReserveUsageArgs(
                        execution_id=runtime.execution_id,
                        fence=runtime.claim.fence,
                        reservation_id=reservation_id,
                        amounts=self._share(budget_id, amounts),
                        if_limited=self._if_limited(budget_id, amounts),
                        budget_id=budget_id,
                        known_dimensions_only=self._budget is None,
                        step=current_step() if budget_id is None else "",
                        is_lasting=not self._level[1],
                        is_forced=is_forced,
                        own_amounts=self._held_around(budget_id),
                        block_id=self.block_id,
                        enclosing_block_ids=tuple(one for one in open_block_ids() if one != self.block_id),
                        keeps_worker=self._has_stayed or runtime.spending.must_stay(current_tries()),
                        host=self._host,
                    )
                    sending = asyncio.create_task(runtime.leased.execute(command), name="flowfabric reserve")
                    # The `gather` keeps asyncio from logging a refusal that follows a cancellation.
                    await asyncio.shield(asyncio.gather(sending, return_exceptions=True))
                    if isinstance(refused := sending.result(), OverLimit):
                        break
                else:
                    self.reservation_id = reservation_id
                    return None
            except BaseException:
                if sending is not None:
                    await asyncio.shield(self._release_after(sending, reservation_id, tried))
                raise
            await self._settle(reservation_id, {}, tried[:-1])
        if refused.on_hard_limit is OnHardLimit.CANCEL and budget_id in runtime.budget_ids:
            # The budget is about to cancel the execution. Release the lease, so that a failure is not
            # recorded before the cancellation.
            await runtime.rerun()
        amount = self._share(budget_id, amounts).get(refused.dimension, 0)
        if budget_id is None or refused.on_hard_limit is not OnHardLimit.PAUSE:
            raise exceeded(refused, amount, is_own=budget_id is None)
        self._retry_at = refused.retry_at
        others = tuple(one for one in self._accounts if one is not None and one != budget_id)
        shared = self._share(budget_id, amounts).items() if others else ()
        return HeadroomWait(
            budget_id=budget_id,
            dimension=refused.dimension,
            amount=amount,
            held=refused.held,
            other_amounts=refused.other_amounts,
            is_nested=refused.is_nested,
            other_budget_ids=others,
            all_amounts=tuple(WantedAmount(dimension=name, amount=part) for name, part in shared),
        )

    async def _release_after(
        self, sending: asyncio.Task[Any], reservation_id: str, accounts: list[str | None]
    ) -> None:
        """Release a reservation once its latest command has an answer, or the lease or the drain has ended.

        A release that overtook the command would find nothing, and the reservation would be charged in full.
        """
        lease = self._runtime.leased.lease
        while not sending.done():
            await asyncio.wait([sending], timeout=ANSWER_S)
            if not lease.is_open or lease.phase is Phase.HANDING_OVER or lease.may_have_expired():
                break
        sending.cancel()
        with suppress(errors.FlowFabricError):
            await self._settle(reservation_id, {}, accounts)

    def _held_around(self, budget_id: str | None) -> Amounts:
        """Return the amounts that the enclosing ``reserve`` blocks have reserved in a budget.

        A ``budget_id`` of None stands for the execution's own limits.
        """
        held: Counter[str] = Counter()
        for block in enclosing_reservations.get():
            if block is not self:
                held.update(block.held_in(budget_id))
        return dict(held)

    def held_in(self, budget_id: str | None) -> Amounts:
        """Return the amounts that the block holds in a budget, or in the execution's own limits."""
        is_held = self.is_open and self.reservation_id and budget_id in self._accounts
        held = self._share(budget_id, self._uncounted(self._amounts)) if is_held else {}
        if budget_id is not None and REQUESTS in held:
            held[REQUESTS] = max(held[REQUESTS] - self._spent_requests[self.reservation_id], 0)
        return held

    async def _settle(
        self, reservation_id: str, spent: Amounts, accounts: list[str | None] | None = None
    ) -> None:
        runtime = self._runtime
        commands = [
            SettleUsageArgs(
                execution_id=runtime.execution_id,
                reservation_id=reservation_id,
                spent=self._share(account, spent),
                if_limited=self._if_limited(account, spent),
                budget_id=account,
            )
            for account in (self._accounts if accounts is None else accounts)
            if reservation_id
        ]
        await asyncio.shield(asyncio.gather(*map(runtime.leased.execute_unfenced, commands)))

    def _state(self, **fields: Any) -> BlockState:
        claim = self._runtime.claim
        return BlockState(
            execution_id=claim.execution_id, attempt_index=claim.attempt_index, inner=self._inner, **fields
        )

    async def _record(self, *, is_fenced: bool = True, **fields: Any) -> None:
        """Append the ``reserve`` block's new state to the journal.

        The write is attempted even if the handler is being stopped.
        """
        leased, state = self._runtime.leased, self._state(**fields)
        (name, ordinal), self._changes = (
            attachment_key(self._journal_key, Role.RESERVATION_STATE, self._changes),
            self._changes + 1,
        )
        self._states.append(state)
        value = step_bytes(name, state, BlockState)
        command = RecordStepArgs(
            **self._journal.work, name=name, ordinal=ordinal, value=value, role=Role.RESERVATION_STATE.value
        )
        execute = leased.execute if self.is_open and is_fenced else leased.execute_unfenced
        self._journal.keep((await asyncio.shield(execute(command))).entry)


def _step_level() -> tuple[int, bool]:
    """Return the number of steps that enclose the current code, and a flag.

    The flag is True if the code runs inside a step, or is sending a notification for an approval.
    """
    return len(current_tries()), is_inside_step()


def largest(first: Amounts, second: Amounts) -> Amounts:
    """Return the larger amount of each dimension."""
    return {name: max(first.get(name, 0), second.get(name, 0)) for name in first | second}


def exceeded(limit: OverLimit, amount: int, *, is_own: bool) -> errors.BudgetExceeded:
    """Build the ``BudgetExceeded`` error to raise in a handler that would exceed a hard limit."""
    wanted = f"{amount} more {limit.dimension}" if amount else "another call"
    used = f"{limit.current_usage} of {limit.hard_limit} {limit.dimension} are spent or reserved"
    advice = "Increase the budget's limit, or wait until the budget resets."
    if limit.per_ms:
        advice = 'Try again later, or declare the budget with on_hard_limit="pause" to wait for room.'
    if amount > limit.hard_limit > 0:
        advice = "Reserve less, or increase the budget's limit."
    if limit.held_until is not None:
        used = "it is on hold"
    elif limit.held:
        advice = (
            f"Waiting might never end, because {limit.held} {limit.dimension} are held by reserve blocks "
            "around this call or other waiting calls. Reserve either around the work or inside it, not both."
        )
    return errors.BudgetExceeded(
        f"The limits of {limit.name} leave no room for {wanted}: {used}. Replay the run with higher limits."
        if is_own
        else f"The budget {limit.name!r} leaves no room for {wanted}: {used}. {advice}",
        name=limit.name,
        dimension=limit.dimension,
        current_usage=limit.current_usage,
        hard_limit=limit.hard_limit,
        is_final=True,
    )


def current_step() -> str:
    """Return the innermost enclosing step as ``name[ordinal]``, or an empty string outside steps."""
    branch = current_branch()
    path = branch.path if branch is not None and branch.is_in_step else ""
    steps = [journal_key for journal_key, is_group in enclosing_calls(path) if not is_group]
    return label_of(steps[-1])[-NAME_CHARS_MAX:] if steps else ""
