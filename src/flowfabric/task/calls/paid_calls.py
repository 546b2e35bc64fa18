"""The meter for paid calls that an integration makes on a handler's behalf, such as model requests.

- A call is a ``task.reserve`` block inside a step, so it counts each time that it is really made.
- Known usage counts, and otherwise the larger of an estimate and the reservation. If nothing counts, a
  warning says so.
- A request that was sent counts in ``requests``, whatever its answer. Unless the caller names that dimension,
  it counts only in the budgets and limits that have it.
- Counting never fails the step, since that would lose the answer and pay for it again.
- Usage counts once although several layers see it: ``task.reserve``, an agent and its HTTP client.
"""

# ruff: noqa: SLF001 - a paid call works with the blocks around it, which are of its base class

import hashlib
import logging
import math
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from typing import Final, Self

from flowfabric import errors
from flowfabric.codec import Unencodable
from flowfabric.contracts.budgets import HoldBudgetArgs
from flowfabric.contracts.limits import BUDGET_HOLD_MS_MAX
from flowfabric.core.filters import digest
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.reruns.branches import current_tries
from flowfabric.task.calls.backoff import BRIEF_PAUSE_MS, bounded
from flowfabric.task.calls.reservations import REQUESTS, Amounts, ReserveBlock, largest
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.failures import PaidFor
from flowfabric.task.journal.reserved_blocks import enclosing_reservations
from flowfabric.task.runtime import Runtime
from flowfabric.task.stored_errors.exceptions import summary
from flowfabric.util.blocks import transparent_context
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

NO_RESERVATION: Final = {"tokens": 0}
"""Reserving nothing is still refused once a hard limit is exceeded."""


class UnrecordedAnswer(Unencodable, PaidFor):
    """An answer has arrived, but the journal cannot hold it."""


class PaidCall(ReserveBlock):
    """One paid call, as an ``async with`` block inside a step. It costs its reservation until told otherwise.

    Args:
        runtime: the handler run.
        name: the call's name in warnings.
        reserve: the amounts to reserve, or None.
        host: the host and port that the call goes to, if they are known.

    Raises:
        InvalidInput: an amount is invalid.
        BudgetExceeded: on entering, if the amounts do not fit.
    """

    def __init__(
        self, runtime: Runtime, name: str, reserve: Mapping[str, int] | None, host: str = ""
    ) -> None:
        super().__init__(runtime, None, dict(reserve or NO_RESERVATION))
        self._name, self._host = name, host and digest(host)
        self._given, self._amounts = self._amounts, {REQUESTS: 1} | self._amounts
        self._names_requests = REQUESTS in self._given
        self._around: list[ReserveBlock] = []
        self._credits: list[tuple[ReserveBlock, str, int]] = []
        """The amounts that enclosing blocks have reserved for this call, and later those that they charge."""
        self._loans = self._credits
        self._marker: tuple[JournalKey, Amounts] | None = None

    async def __aenter__(self) -> Self:
        self._around = [
            block
            for block in reversed(enclosing_reservations.get())
            if isinstance(block, ReserveBlock) and block._runtime is self._runtime and block.is_open
        ]
        named = {account for block in self._around for account in block._accounts if account is not None}
        self._accounts = [*sorted(named.union(self._runtime.budget_ids)), None]
        try:
            await self._borrow()
            await self.enter()
        except BaseException:
            self._return_loans()
            raise
        self.open()
        self.settle(self._amounts)  # A call that times out or is cancelled may have been processed.
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        with self.at_work:
            try:
                await self.leave(has_raised=raised is not None)
            finally:
                self._return_loans()
        if self._marker is not None and raised is None:
            journal_key, counted = self._marker
            await self._journal.record_marker(journal_key, Role.USAGE_CHARGED, counted, is_finished_work=True)

    @property
    def has_inner_requests(self) -> bool:
        """Whether a layer inside the call, such as an HTTP client, has counted the call's requests."""
        return bool(self._inner.get(REQUESTS))

    @property
    def reserves_tokens(self) -> bool:
        """Whether the call has reserved tokens, which count unless its usage becomes known."""
        return bool(self._amounts.get("tokens"))

    def was_free(self) -> None:
        """State that the call has cost nothing but its requests, for example because it was refused."""
        self.settle(dict.fromkeys(_without_requests(self._spent), 0))

    def has_sent(self, requests: int) -> None:
        """State how many requests the call has sent. Each counts the amount that was reserved for one."""
        self.settle({REQUESTS: requests * self._amounts[REQUESTS]})

    async def hold_budgets(
        self, pause_ms: float | None, *, is_permanent: bool, asks_model: bool = True
    ) -> bool:
        """Hold the call's budgets with ``per`` after a 429, and return whether it counts in one that is held.

        Without a requested pause the hold is brief, and there is none for a permanent error or where the call
        counts nothing. A call that asks a model counts tokens even if it reserves none. This never fails.
        """
        if not pause_ms and (is_permanent or not any(self._amounts.values())):
            return False
        leased, has_held = self._runtime.leased, False
        dimensions = {name for name, amount in self._amounts.items() if amount}
        if asks_model or any(isinstance(block, PaidCall) for block in self._around):
            dimensions.add("tokens")
        # Each hold is sent once: after an outage it would be out of date, and the next 429 repeats it.
        for budget_id in filter(None, self._accounts):
            hold = HoldBudgetArgs(
                budget_id=budget_id,
                duration_ms=math.ceil(min(pause_ms or BRIEF_PAUSE_MS, BUDGET_HOLD_MS_MAX)),
                reason="the provider responded with status 429",
                execution_id=self._runtime.execution_id,
                is_requested=bool(pause_ms),
                dimensions=tuple(sorted(dimensions)),
                host=self._host,
            )
            try:
                held = await leased.engine.execute(hold, namespace=leased.namespace)
                has_held |= bool(held.held_until) and not held.is_unrelated
            except Exception as error:  # noqa: BLE001 - the response must not be lost
                log.warning("A budget of %s could not be held: %s", self._name, summary(error))
        return has_held

    def try_again_after(self, pause_ms: float | None) -> None:
        """State that the call's step fails with a 429 that has held a budget, and so uses no retry."""
        current_tries()[-1].pause_ms = bounded(pause_ms or 0) or BRIEF_PAUSE_MS

    async def now(self) -> int:
        """Read the store's clock, in milliseconds."""
        return await self._journal.now()

    def cost_at_least(self, **amounts: int) -> None:
        """State a lower bound of the cost, which counts if it exceeds the reservation."""
        self.settle(largest(self._spent, amounts))

    def count(self, usage: Callable[[], Mapping[str, int] | None]) -> bool:
        """Count the amounts that a function returns, and return whether it has returned any.

        If the function fails, the call keeps its cost so far, and a warning is logged.
        """
        try:
            amounts = usage()
            self.settle(dict(amounts or {}))
        except Exception as error:  # noqa: BLE001 - the function is the user's
            self._warn("its usage could not be read", f"Correct the function that reads it: {summary(error)}")
            return False
        self._names_requests |= REQUESTS in (amounts or ())
        return bool(amounts)

    def lacks_usage(self, remedy: str) -> None:
        """State that the call was paid, but reports no usage. A warning is logged if nothing counts."""
        if not any(self._named(largest(self._spent, self._inner)).values()):
            self._warn("it reports no usage", remedy)

    def count_once(self, answer_id: str, *, is_fetch: bool, may_be_new: bool) -> None:
        """Reduce the cost by the amounts that this execution has already counted for the same answer.

        Args:
            answer_id: the provider's id of an answer that can be fetched several times.
            is_fetch: whether the call fetches the answer. Otherwise it has created it, and counts in full.
            may_be_new: whether an answer counts that this execution has not seen before.
        """
        owner, totals = _counted(self._runtime, answer_id)
        self._runtime.spending.answers[answer_id] = totals
        if not (totals or may_be_new):
            self.was_free()
            return
        counted = totals[-1] if totals and is_fetch else {}
        spent = _without_requests(self._spent)
        total = largest(counted, spent)
        self.settle({name: total[name] - counted.get(name, 0) for name in spent})
        if not totals or total != totals[-1]:
            self._marker = attachment_key(owner, Role.USAGE_CHARGED, len(totals)), total
            totals.append(total)

    def _warn(self, problem: str, remedy: str) -> None:
        is_reserved = any(self._named(self._spent).values())
        counted = "its reservation counts" if is_reserved else "nothing counts for it"
        warn(log, Code.USAGE_UNKNOWN, f"{self._name} was answered, but {problem}, so {counted}", remedy)

    def _named(self, amounts: Amounts) -> Amounts:
        """Return the amounts without the requests, unless the caller has named that dimension."""
        return amounts if self._names_requests else _without_requests(amounts)

    def _load(self) -> None:
        # The journal identifies a block by the amounts that its caller gave.
        amounts, self._amounts = self._amounts, self._given
        try:
            super()._load()
        finally:
            self._amounts = amounts

    # Sharing the cost with enclosing blocks

    async def _borrow(self) -> None:
        """Cover this call with the unused amounts of the enclosing blocks' reservations."""
        self._loans = self._credits = self._spread(self._amounts, ReserveBlock._lend)
        for block in self._around:
            requests = block._amounts.get(REQUESTS, 0)
            lacks_room = any(self._share(one, self._amounts)[REQUESTS] for one in block._accounts if one)
            if lacks_room and requests > block._spent_requests[block.reservation_id]:
                await block.spend_requests(requests)

    def _spread(
        self, amounts: Amounts, take: Callable[[ReserveBlock, str, int], int]
    ) -> list[tuple[ReserveBlock, str, int]]:
        """Offer amounts to the enclosing blocks, innermost first, and return what each has taken."""
        taken = []
        for name, amount in amounts.items():
            left = amount
            for block in self._around:
                is_unknown = name not in self._named(amounts) and name not in block._amounts
                if left and block.is_open and block.reservation_id and not is_unknown:
                    taken.append((block, name, part := take(block, name, left)))
                    left -= part
                    if name in block._amounts and not isinstance(block, PaidCall):
                        break  # The costs of nested `task.reserve` blocks add up.
        return taken

    def _return_loans(self) -> None:
        loans, self._loans = self._loans, []
        for block, name, amount in loans:
            block._lent[name] -= amount

    def _share(self, account: str | None, amounts: Amounts) -> Amounts:
        share = self._uncovered(account, amounts)
        return self._named(share) if account is None else share

    def _if_limited(self, account: str | None, amounts: Amounts) -> Amounts:
        requests = self._uncovered(account, amounts).get(REQUESTS)
        return {REQUESTS: requests} if requests and account is None and not self._names_requests else {}

    def _uncovered(self, account: str | None, amounts: Amounts) -> Amounts:
        share = dict(amounts)
        for block, name, amount in self._credits:
            if name in share and account in block._accounts:
                share[name] = max(share[name] - amount, 0)
        return share

    def _include_in(self, block: ReserveBlock, name: str, amount: int) -> int:
        """Add a cost to an enclosing block's, and return the part that the block will charge.

        Requests that are lent to another call stay with it, also in a re-run. Otherwise this call would give
        back its own room, and a request that was sent would be missing from the window until that call ends.
        """
        if name == REQUESTS:
            loan = sum(part for lender, lent, part in self._loans if lender is block and lent == name)
            if (to_others := block._lent[name] - loan) > 0:
                amount = min(amount, max(block._room(name) - to_others, 0))
        return block._include(name, amount)

    async def _charge(self, cost: Amounts) -> None:
        self._credits = self._spread(cost if self.reservation_id else {}, self._include_in)
        for block in {block: None for block, _, _ in self._credits}:
            if isinstance(block, PaidCall):
                block._names_requests |= self._names_requests
            await block._record_inner()
        try:
            await super()._charge(cost)
        except (errors.InvalidInput, errors.NotFound) as error:
            log.warning("The usage of %s could not be counted: %s", self._name, summary(error))


@transparent_context
def beside_paid_calls() -> Generator[None]:
    """Return a block for users' code that runs during a paid call, and whose own calls count in addition."""
    blocks = tuple(one for one in enclosing_reservations.get() if not isinstance(one, PaidCall))
    token = enclosing_reservations.set(blocks)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            enclosing_reservations.reset(token)


def has_counted(runtime: Runtime, answer_id: str) -> bool:
    """Return whether ``PaidCall.count_once`` has seen an answer in this execution."""
    return bool(_counted(runtime, answer_id)[1])


def _without_requests(amounts: Amounts) -> Amounts:
    return {name: amount for name, amount in amounts.items() if name != REQUESTS}


def _counted(runtime: Runtime, answer_id: str) -> tuple[JournalKey, list[Amounts]]:
    """Return the key to which an answer's markers are attached, and the successive totals in them."""
    journal, digest = runtime.journal, hashlib.blake2b(answer_id.encode(errors="replace"), digest_size=16)
    owner = f"answer {digest.hexdigest()}", 0
    if answer_id in runtime.spending.answers:
        return owner, runtime.spending.answers[answer_id]
    count = journal.count(owner, Role.USAGE_CHARGED)
    entries = (journal.recorded[attachment_key(owner, Role.USAGE_CHARGED, n)] for n in range(count))
    return owner, [journal.value_of(entry, Amounts) for entry in entries]
