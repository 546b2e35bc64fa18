"""Reservations against budgets and cost limits: refusing, settling and lapsing."""

import pytest

from flowfabric import errors
from flowfabric.contracts.budgets import (
    CreateBudgetArgs,
    EnforcementMode,
    GetBudgetStatusArgs,
    OnHardLimit,
    OnSoftLimit,
    ResetBudgetArgs,
)
from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.limits import DIMENSIONS_MAX
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.spending import (
    OverLimit,
    ReadCostArgs,
    RecordCostArgs,
    ReserveUsageArgs,
    SettleUsageArgs,
    UsageCounted,
)
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.commands import CorrectBudgetUsageArgs, LapseReservationsArgs
from flowfabric.core.events import Family
from flowfabric.core.records import (
    Budget,
    BudgetLedger,
    BudgetUsage,
    ParentLink,
    Rollback,
    Sharing,
    budget_identity,
    ledger_identity,
)
from flowfabric.core.rules.budgets.reservations import RECHECK_MS_MIN
from tests.core import requests
from tests.core.harness import NAMESPACE, TTL_MS

BUDGET = budget_id_of(NAMESPACE, "team")
DENY, PAUSE, CANCEL = OnHardLimit.DENY, OnHardLimit.PAUSE, OnHardLimit.CANCEL


def create_budget(book, on_hard_limit=DENY, soft_tokens=0):
    """Create a budget of 10 cents and 10 tokens."""
    book.run(
        CreateBudgetArgs(
            budget_id=BUDGET,
            name="team",
            scope_type="",
            scope_id="",
            enforcement_mode=EnforcementMode.STRICT,
            on_hard_limit=on_hard_limit,
            on_soft_limit=OnSoftLimit.WARN,
            reset_interval_ms=0,
            dimensions=("cents", "tokens"),
            hard_limits=(10, 10),
            soft_limits=(0, soft_tokens),
        )
    )


class Spender:
    """A running execution. Without a budget, it reserves against its own cost limits."""

    def __init__(self, book, budget_id=BUDGET, **fields):
        self.book = book
        self.id, self.fence = book.start(**fields)
        self.account = {"execution_id": self.id, "budget_id": budget_id}
        self.ledger_id = ledger_identity(BUDGET, 0, self.id)

    def reserve(self, name, tokens=0, cents=0, **fields):
        amounts = {key: amount for key, amount in {"tokens": tokens, "cents": cents}.items() if amount}
        return self.book.run(
            ReserveUsageArgs(
                **self.account,
                fence=self.fence,
                reservation_id=name,
                block_id=name,
                amounts=amounts,
                **fields,
            )
        )

    def settle(self, name, tokens, **options):
        self.book.run(
            SettleUsageArgs(**self.account, reservation_id=name, spent={"tokens": tokens}), **options
        )

    def spend(self, tokens):
        self.reserve("spent", 1)
        self.settle("spent", tokens)

    def lapse(self):
        return self.book.run(LapseReservationsArgs(ledger_id=self.ledger_id)).action

    def next_check_at(self):
        return self.book.get(BudgetLedger, self.ledger_id).lease_expires_at


def status(book):
    return book.run(GetBudgetStatusArgs(budget_id=BUDGET))


def used_and_reserved(book):
    return status(book).usage.get("tokens", 0), status(book).reserved.get("tokens", 0)


def budget(book):
    return book.get(Budget, budget_identity(BUDGET))


def correction(book, tokens):
    revision = book.get(BudgetUsage, budget_identity(BUDGET)).revision
    return CorrectBudgetUsageArgs(budget_id=BUDGET, period=0, revision=revision, usage={"tokens": tokens})


@pytest.mark.parametrize("budget_id", [BUDGET, None])
def test_a_repeated_reservation_or_settlement_counts_once(book, budget_id):
    create_budget(book)
    run = Spender(book, budget_id)
    run.reserve("a", 4)
    with book.unchanged():
        assert run.reserve("a", 4) == UsageCounted()
    run.settle("a", 3)
    with book.unchanged():
        run.settle("a", 3)


def test_a_repeated_cost_counts_once(book):
    execution_id, fence = book.start()
    for key in "aab":
        book.run(RecordCostArgs(execution_id=execution_id, fence=fence, amounts={"tokens": 3}, dedup_key=key))
    assert book.run(ReadCostArgs(execution_id=execution_id)).own == {"tokens": 6}


def test_a_reservation_may_reach_a_cost_limit_but_not_exceed_it(book):
    run = Spender(book, None, policy=ExecutionPolicy(limits={"tokens": 10}))
    with book.unchanged():
        assert run.reserve("a", 11) == OverLimit(
            name=run.id, dimension="tokens", current_usage=0, hard_limit=10
        )
    assert run.reserve("a", 10) == UsageCounted()


def test_a_replay_cannot_add_a_cost_limit_beyond_the_maximum(book):
    run = Spender(book, None, policy=ExecutionPolicy(limits={f"d{n}": 1 for n in range(DIMENSIONS_MAX)}))
    book.run(requests.fail(run.id, run.fence))
    with book.refuses(errors.InvalidInput):
        book.run(requests.replay(run.id, limits={"tokens": 1}))


def test_only_forced_and_empty_reservations_pass_an_exceeded_limit(book):
    create_budget(book)
    run = Spender(book)
    assert run.reserve("forced", 11, is_forced=True) == UsageCounted()
    assert run.reserve("empty") == UsageCounted()
    assert run.reserve("other", cents=1).dimension == "tokens"
    assert status(book).usage == {"tokens": 11}


def test_another_namespace_cannot_settle_a_reservation(book):
    create_budget(book)
    run = Spender(book)
    run.reserve("a", 4)
    with book.refuses(errors.BudgetNotFound):
        run.settle("a", 0, namespace="other")


@pytest.mark.parametrize(
    ("policy", "is_settled", "wanted", "action"),
    [
        (DENY, False, 5, DENY),
        (PAUSE, True, 10, PAUSE),
        (PAUSE, True, 11, DENY),
        (CANCEL, False, 5, PAUSE),
        (CANCEL, True, 5, CANCEL),
        (CANCEL, True, 11, DENY),
    ],
)
def test_a_refusal_waits_only_if_that_can_help_and_cancels_only_for_settled_spending(
    book, policy, is_settled, wanted, action
):
    create_budget(book, policy)
    first = Spender(book)
    first.reserve("a", 6)
    if is_settled:
        first.settle("a", 6)
    assert Spender(book).reserve("b", wanted) == OverLimit(
        name="team", dimension="tokens", current_usage=6, hard_limit=10, on_hard_limit=action
    )
    assert (status(book).usage, status(book).breach_count) == ({"tokens": 6}, 1)
    assert budget(book).cancelling_at == (book.now if action is CANCEL else None)
    assert budget(book).largest_wanted == ({"tokens": wanted} if action is PAUSE else {})


@pytest.mark.parametrize(
    ("policy", "cents", "tokens", "own", "action", "held"),
    [
        pytest.param(PAUSE, 10, 11, {"cents": 1, "tokens": 1}, DENY, 0, id="too large"),
        pytest.param(PAUSE, 5, 10, {"tokens": 1}, DENY, 1, id="deadlock"),
        pytest.param(CANCEL, 5, 5, {"tokens": 1}, CANCEL, 0, id="spent"),
    ],
)
def test_a_refusal_names_the_dimension_that_decides_its_action(
    book, *, policy, cents, tokens, own, action, held
):
    create_budget(book, policy)
    run = Spender(book)
    run.spend(6)
    run.reserve("other", cents=6)
    run.reserve("outer", **own)
    refusal = run.reserve("inner", tokens, cents, own_amounts=own)
    assert (refusal.dimension, refusal.on_hard_limit, refusal.held) == ("tokens", action, held)


def test_a_settlement_beyond_the_limit_cancels_the_budgets_runs(book):
    create_budget(book, CANCEL)
    Spender(book).spend(11)
    assert budget(book).cancelling_at == book.now
    assert book.names(Family.BUDGET) == ["hard_breach"]


def test_a_smaller_waiter_does_not_keep_a_larger_one_from_being_woken(book):
    create_budget(book, PAUSE)
    run = Spender(book)
    run.reserve("a", 4)
    run.reserve("b", 4)
    for wanted in (9, 3):
        assert Spender(book).reserve("c", wanted).on_hard_limit is PAUSE
    for count, name in enumerate("ab", 1):
        run.settle(name, 0)
        assert budget(book).wake_count == count


@pytest.mark.parametrize("lapses", [False, True])
@pytest.mark.parametrize(
    ("policy", "wanted", "is_woken"), [(CANCEL, 5, True), (CANCEL, 4, False), (PAUSE, 5, False)]
)
def test_a_cancelling_budget_wakes_a_waiter_that_can_no_longer_fit(book, lapses, policy, wanted, is_woken):
    create_budget(book, policy)
    run = Spender(book)
    run.reserve("a", 6)
    Spender(book).reserve("b", 2)
    assert Spender(book).reserve("c", wanted).on_hard_limit is PAUSE
    book.advance(1)
    if lapses:
        book.run(requests.revoke(run.id))
        run.lapse()
    else:
        run.settle("a", 6)
    assert (budget(book).waking_at == book.now) == is_woken
    assert budget(book).wake_count == int(is_woken)


def test_a_nested_reservation_may_not_wait_for_a_block_while_that_block_waits(book):
    create_budget(book, CANCEL)
    first, second, third = (Spender(book) for _ in range(3))
    third.spend(3)
    for run in (first, second, third):
        run.reserve("outer", 2)
    nested = {"own_amounts": {"tokens": 2}, "enclosing_block_ids": ("outer",)}
    assert first.reserve("inner", 2, **nested).on_hard_limit is PAUSE
    assert second.reserve("inner", 4, **nested).on_hard_limit is DENY
    third.settle("outer", 0)
    assert first.reserve("inner", 2, **nested) == UsageCounted()
    assert second.reserve("inner", 4, **nested).on_hard_limit is PAUSE


def test_a_reservation_stays_open_until_its_renewed_lease_expires(book):
    create_budget(book)
    run = Spender(book)
    run.reserve("a", 4)
    assert run.next_check_at() == book.now + TTL_MS
    book.advance(TTL_MS - 1)
    book.run(requests.renew(run.id, run.fence))
    assert (run.lapse(), run.next_check_at()) == ("kept", book.now + TTL_MS)
    assert used_and_reserved(book) == (4, 4)
    book.advance(TTL_MS)
    assert [run.lapse(), run.lapse()] == ["lapsed", "gone"]
    assert used_and_reserved(book) == (4, 0)


def test_only_a_lasting_reservation_stays_open_during_a_suspension(book):
    create_budget(book)
    run = Spender(book)
    run.reserve("a", 4, is_lasting=True)
    run.reserve("b", 1)
    book.suspend(run.id)
    run.lapse()
    assert used_and_reserved(book) == (5, 4)
    assert run.next_check_at() == book.now + RECHECK_MS_MIN


def test_a_reservation_under_a_new_lease_marks_earlier_ones_as_spent_until_they_are_settled(book):
    create_budget(book)
    run = Spender(book)
    run.reserve("a", 4)
    book.run(requests.hold_back(run.id, run.fence))
    book.advance(TTL_MS * 10)
    book.run(requests.promote(run.id))
    run.fence = book.claim(run.id)
    run.reserve("b", 1)
    assert used_and_reserved(book) == (5, 1)
    run.settle("a", 2)
    assert used_and_reserved(book) == (3, 1)


def test_a_reservation_that_lapses_after_a_reset_leaves_the_new_period_alone(book):
    create_budget(book)
    run = Spender(book)
    run.reserve("a", 4)
    book.run(ResetBudgetArgs(budget_id=BUDGET))
    book.advance(TTL_MS)
    Spender(book).reserve("b", 5)
    assert [run.lapse(), run.lapse()] == ["lapsed", "gone"]
    assert used_and_reserved(book) == (5, 5)


def test_lapsed_reservations_warn_once_of_a_soft_limit(book):
    create_budget(book, soft_tokens=3)
    run = Spender(book)
    run.reserve("a", 4)
    run.reserve("b", 4)
    assert book.names(Family.BUDGET) == []
    book.advance(TTL_MS)
    run.lapse()
    assert book.names(Family.BUDGET) == ["soft_breach"]


def test_a_correction_does_not_overwrite_a_later_reservation(book):
    create_budget(book)
    stale = correction(book, 0)
    Spender(book).reserve("a", 4)
    with book.unchanged():
        assert book.run(stale).action == "busy"


def test_a_correction_closes_or_opens_the_budget_and_outdates_other_corrections(book):
    create_budget(book)
    stale = correction(book, 1)
    book.run(correction(book, 10))
    assert book.run(stale).action == "busy"
    assert status(book).closed_at == book.now
    book.run(correction(book, 9))
    assert status(book).closed_at is None


def test_a_split_budget_settles_a_reservation(book):
    create_budget(book)
    run = Spender(book)
    run.spend(1)
    usage = book.get(BudgetUsage, budget_identity(BUDGET))
    usage.sharing = Sharing(since=book.now, shares=2, allowance={"tokens": 4})
    book.put(usage)
    run.reserve("a", 3)
    run.settle("a", 2)
    assert used_and_reserved(book) == (3, 0)


def test_a_child_of_a_compensation_is_exempt_from_its_cost_limit_only_in_its_own_rollback(book):
    run = Spender(book, None, policy=ExecutionPolicy(limits={"tokens": 10}))
    child = book.execution(run.id)
    child.parent = ParentLink(
        execution_id=book.create(), group=0, position=0, depth=1, lease_epoch=1, compensation_depth=1
    )
    book.put(child)
    assert isinstance(run.reserve("a", 11), OverLimit)
    child.rollback = Rollback(outcome=TerminalOutcome.FAILED, requested_at=book.now, lease_epoch=0)
    book.put(child)
    assert run.reserve("a", 11) == UsageCounted()
