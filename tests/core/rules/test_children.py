"""Child groups: their outcomes, their budgets, and the children that run again after a replay."""

import pytest

from flowfabric import errors
from flowfabric.contracts.budgets import CreateBudgetArgs, EnforcementMode, OnHardLimit, OnSoftLimit
from flowfabric.contracts.children import CancelChildrenArgs
from flowfabric.contracts.limits import BUDGETS_PER_EXECUTION_MAX, CHILDREN_MAX
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.core.commands import DeliverMessageArgs
from flowfabric.core.records import (
    ChildGroup,
    Execution,
    JournalRecord,
    Payload,
    Sharing,
    journal_identity,
    key_for,
)
from flowfabric.core.rules.shared.shares import ENDED
from tests.core import requests
from tests.core.harness import LANE, NAMESPACE, new_id
from tests.core.parents import (
    cancel,
    complete,
    deliver,
    fail,
    group_of,
    held,
    messages,
    register,
    replay,
    roll_back,
    states,
    submission,
    submit,
)


@pytest.fixture
def parent(book):
    return book.create()


def abandon(book, parent, **fields):
    book.run(CancelChildrenArgs(**held(book, parent), group=0, reason="not needed", **fields))


def budget(book, namespace=NAMESPACE):
    args = CreateBudgetArgs(
        budget_id=new_id(),
        scope_type="lane",
        scope_id=LANE,
        enforcement_mode=EnforcementMode.STRICT,
        on_hard_limit=OnHardLimit.FAIL,
        on_soft_limit=OnSoftLimit.WARN,
        reset_interval_ms=0,
        dimensions=("tokens",),
        hard_limits=(10,),
        soft_limits=(0,),
        **({} if namespace is None else {"namespace": namespace}),
    )
    book.run(args, namespace=namespace)
    return args.budget_id


def charging(*budget_ids):
    return ExecutionPolicy(budget_ids=budget_ids)


class TestOutcomes:
    def test_the_first_failure_cancels_the_siblings_while_the_parent_runs(self, book, parent):
        children = submit(book, parent, 3)
        fail(book, children[1])
        assert states(book, parent, *children) == ["active", "cancelled", "failed", "cancelled"]
        assert group_of(book, parent).failure.execution_id == children[1]
        assert book.names().count("children_ended") == 1

    def test_a_group_keeps_the_time_of_its_decision(self, book, parent):
        first, _ = submit(book, parent, 2)
        book.run(requests.fail(**held(book, first)))
        book.run(DeliverMessageArgs(message_id=messages(book)[0]))
        decided_at = book.now
        book.advance(1)
        deliver(book)
        assert book.get(ChildGroup, f"{parent}/0").decided_at == decided_at

    def test_a_failure_makes_no_room_for_the_next_sibling(self, book, parent):
        first, second = submit(book, parent, 2, concurrency=1)
        book.run(requests.fail(**held(book, first)))
        book.run(DeliverMessageArgs(message_id=messages(book)[0]))
        assert states(book, second) == ["rate_limited"]

    def test_a_child_of_a_later_batch_starts_if_there_is_room(self, book, parent):
        for offset in range(3):
            children = submit(book, parent, size=3, offset=offset, concurrency=2)
        assert states(book, *children) == ["waiting", "waiting", "rate_limited"]

    def test_a_group_with_another_size_is_a_mismatch(self, book, parent):
        submit(book, parent, 2)
        with book.refuses(errors.JournalMismatch):
            submit(book, parent, 3)

    def test_the_limit_on_children_leaves_out_detached_ones(self, book, parent):
        submit(book, parent, size=CHILDREN_MAX)
        submit(book, parent, ordinal=1, detach=True)
        with book.refuses(errors.InvalidInput):
            submit(book, parent, ordinal=2)

    def test_the_replay_of_a_failed_child_withdraws_its_failure(self, book, parent):
        [child] = submit(book, parent)
        fail(book, child)
        assert group_of(book, parent, with_results=False).is_lost
        book.run(requests.replay(child))
        assert group_of(book, parent).failure is None
        assert not group_of(book, parent, with_results=False).is_lost
        complete(book, child, result_payload=b"7")
        assert [view.result for view in group_of(book, parent).ended] == [b"7"]

    def test_a_deleted_child_is_not_left_out_of_the_results(self, book, parent):
        children = submit(book, parent, 2)
        for child in children:
            complete(book, child)
        del book.data[key_for(Execution, children[0])]
        with book.refuses(errors.InvalidInput):
            group_of(book, parent)

    def test_a_partly_submitted_group_is_lost_when_its_parent_ends(self, book, parent):
        submit(book, parent, size=2)
        assert not group_of(book, parent, with_results=False).is_lost
        complete(book, parent)
        assert group_of(book, parent, with_results=False).is_lost

    def test_a_whole_group_outlives_its_completed_parent_until_a_child_fails(self, book, parent):
        first, second = submit(book, parent, 2)
        complete(book, parent)
        complete(book, first)
        assert not group_of(book, parent, with_results=False).is_lost
        fail(book, second)
        assert group_of(book, parent, with_results=False).is_lost

    @pytest.mark.parametrize("detach", [False, True])
    def test_only_an_attached_child_is_lost_by_a_cancellation(self, book, parent, detach):
        [child] = submit(book, parent, detach=detach)
        cancel(book, child)
        view = group_of(book, parent, with_results=False)
        assert view.is_lost is view.is_called_off is (not detach)

    @pytest.mark.parametrize("keep_journal", [True, False])
    def test_a_result_is_copied_only_into_the_journal_that_has_its_group(self, book, parent, keep_journal):
        [child] = submit(book, parent, result_name="result")
        book.run(requests.complete(**held(book, child)))
        book.run(requests.complete(**held(book, parent)))
        replay(book, parent, keep_journal=keep_journal)
        identity = journal_identity(parent, book.execution(parent).journal_generation, "result", 0)
        assert (book.find(JournalRecord, identity) is not None) is keep_journal

    def test_a_child_does_not_count_for_a_later_parent_with_the_same_id(self, book, parent):
        [orphan] = submit(book, parent)
        book.data = {key: data for key, data in book.data.items() if orphan in key}
        book.advance(1)
        submit(book, book.create(execution_id=parent))
        register(book, orphan)
        book.run(requests.fail(**held(book, parent)))
        assert states(book, parent) == ["failed"]
        replay(book, parent)
        submit(book, parent)
        complete(book, orphan)
        assert not book.get(ChildGroup, f"{parent}/0").is_decided


class TestContendedGroups:
    def split(self, book, parent):
        group = book.get(ChildGroup, f"{parent}/0")
        group.sharing = Sharing(since=book.now, shares=1, allowance={ENDED: group.ends_before_last})
        book.put(group)

    def test_the_ends_in_a_share_count(self, book, parent):
        children = submit(book, parent, 3)
        self.split(book, parent)
        for child in children:
            complete(book, child)
        assert [view.execution_id for view in group_of(book, parent).ended] == children

    @pytest.mark.parametrize("waits_for_all", [False, True])
    def test_a_share_does_not_hide_the_first_failure(self, book, parent, waits_for_all):
        children = submit(book, parent, 3, waits_for_all=waits_for_all)
        self.split(book, parent)
        fail(book, children[0])
        assert group_of(book, parent, with_results=False).is_lost

    def test_the_group_waits_for_a_replayed_child(self, book, parent):
        first, *others = submit(book, parent, 3, waits_for_all=True)
        fail(book, first)
        self.split(book, parent)
        replay(book, first)
        for child in others:
            complete(book, child)
        assert "children_ended" not in book.names()

    def test_a_replay_of_the_parent_withdraws_the_failures_in_a_share(self, book, parent):
        first, second, _ = submit(book, parent, 3, waits_for_all=True)
        fail(book, first)
        self.split(book, parent)
        fail(book, second)
        complete(book, parent)
        replay(book, parent)
        submit(book, parent, size=3)
        complete(book, first)
        assert book.get(ChildGroup, f"{parent}/0").ended_count == 1


class TestBudgets:
    @pytest.mark.parametrize("has_own", [False, True])
    def test_a_child_has_its_parents_budgets_and_its_own_or_its_handlers(self, book, has_own):
        inherited, own, declared = budget(book), budget(book), budget(book)
        parent = book.create(policy=charging(inherited))
        [child] = submit(book, parent, child=submission(policy=charging(own) if has_own else None))
        book.claim(child, policies={"kind": charging(declared)})
        assert book.execution(child).policy.budget_ids == (inherited, own if has_own else declared)

    def test_the_limit_on_budgets_includes_those_of_the_parent(self, book):
        inherited, *own = [budget(book) for _ in range(BUDGETS_PER_EXECUTION_MAX + 1)]
        parent = book.create(policy=charging(inherited))
        submit(book, parent, child=submission(policy=charging(*own[1:])))
        with book.refuses(errors.InvalidInput):
            submit(book, parent, child=submission(policy=charging(*own)), ordinal=1)

    def test_a_child_may_use_its_parents_budget_of_another_namespace(self, book):
        shared = budget(book, None)
        parent = book.run(submission(policy=charging(shared)), namespace=None).execution_id
        [child] = submit(book, parent)
        assert book.execution(child).shared_budget_ids == (shared,)

    def test_a_corrected_child_keeps_its_parents_budgets(self, book):
        inherited = budget(book)
        parent = book.create(policy=charging(inherited))
        submit(book, parent)
        fail(book, parent)
        replay(book, parent, input_payload=b"2")
        [child] = submit(book, parent, child=submission(input_payload=b"2"))
        assert book.get(Payload, child).data == b"2"
        assert book.execution(child).policy.budget_ids == (inherited,)


class TestCancellation:
    def test_an_abandoned_group_runs_again_only_in_the_next_attempt(self, book):
        parent = book.create(policy=requests.retries(1))
        submit(book, parent)
        abandon(book, parent)
        assert group_of(book, parent).submit_from is None
        fail(book, parent)
        book.advance(requests.DELAY_MS)
        book.run(requests.promote(parent))
        assert states(book, *submit(book, parent)) == ["waiting"]

    def test_a_handler_can_cancel_its_detached_child(self, book, parent):
        [child] = submit(book, parent, detach=True)
        abandon(book, parent)
        deliver(book)
        assert states(book, child) == ["cancelled"]

    def test_a_locked_child_is_cancelled_after_its_siblings(self, book, parent):
        children = submit(book, parent, 2)
        abandon(book, parent)
        locked = frozenset({key_for(Execution, children[0])})
        book.run(DeliverMessageArgs(message_id=messages(book)[0], locked=locked))
        assert states(book, *children) == ["waiting", "cancelled"]
        deliver(book)
        assert states(book, *children) == ["cancelled", "cancelled"]

    def test_a_late_cancellation_spares_a_child_that_was_submitted_again(self, book, parent):
        submit(book, parent)
        book.run(requests.fail(**held(book, parent)))
        book.run(requests.replay(parent, keep_journal=True))
        [child] = submit(book, parent)
        deliver(book)
        assert states(book, child) == ["waiting"]
        assert book.execution(child).replay_count == 0


class TestReplays:
    def test_a_completed_child_does_not_run_again(self, book, parent):
        first, _ = submit(book, parent, 2)
        complete(book, first)
        fail(book, parent)
        replay(book, parent)
        assert states(book, *submit(book, parent, 2)) == ["completed", "waiting"]

    @pytest.mark.parametrize(("ends_again", "state"), [(False, "waiting"), (True, "cancelled")])
    def test_a_child_runs_again_after_its_rollback_if_its_parent_is_open(
        self, book, parent, ends_again, state
    ):
        [child] = submit(book, parent)
        register(book, child)
        abandon(book, parent)
        deliver(book)
        assert group_of(book, parent, with_results=False, resumes=True).is_undone
        submit(book, parent, resumes=True)
        if ends_again:
            fail(book, parent)
        roll_back(book, child)
        assert states(book, child) == [state]
        assert not book.execution(child).parent.is_wanted_again

    def test_a_child_that_runs_again_after_its_rollback_keeps_the_concurrency_limit(self, book, parent):
        first, second, third = submit(book, parent, 3, concurrency=1, waits_for_all=True)
        fail(book, first)
        book.run(requests.fail(**held(book, parent)))
        book.run(requests.replay(parent, keep_journal=True))
        register(book, second)
        deliver(book)
        submit(book, parent, 3)
        roll_back(book, second)
        assert states(book, first, second, third) == ["waiting", "rate_limited", "rate_limited"]

    @pytest.mark.parametrize("waits_for_all", [True, False])
    @pytest.mark.parametrize("first_child", ["has no replay left", "rolls back", "rolls back an old input"])
    def test_an_earlier_cancellation_is_an_ordinary_failure_of_a_group_that_runs_again(
        self, book, parent, first_child, waits_for_all
    ):
        last = submission(policy=ExecutionPolicy(max_replay_count=0))
        corrects = first_child == "rolls back an old input"
        children = (submission() if corrects else last, submission())
        first, second = submit(book, parent, 2, children=children, concurrency=1, waits_for_all=waits_for_all)
        book.run(requests.fail(**held(book, parent)))
        book.run(requests.replay(parent, keep_journal=True, input_payload=b"2" if corrects else None))
        if first_child != "has no replay left":
            register(book, first)
        deliver(book)
        submit(book, parent, 2, children=children)
        if first_child != "has no replay left":
            roll_back(book, first)
        deliver(book)
        assert states(book, first, second) == ["cancelled", "waiting" if waits_for_all else "cancelled"]

    @pytest.mark.parametrize(
        ("before", "state"),
        [
            ("open", "waiting"),
            ("abandoned", "cancelled"),
            ("cancelled", "cancelled"),
            ("completed", "cancelled"),
        ],
    )
    def test_a_grandchild_continues_only_if_the_parents_end_cut_it_short(self, book, parent, before, state):
        child, _ = submit(book, parent, 2, waits_for_all=True)
        [grandchild] = submit(book, child)
        if before == "abandoned":
            abandon(book, child)
        elif before == "cancelled":
            cancel(book, grandchild)
        elif before == "completed":
            complete(book, grandchild)
            replay(book, grandchild)
        complete(book, child)
        fail(book, parent)
        replay(book, parent)
        assert states(book, grandchild) == [state]

    @pytest.mark.parametrize(("keep_journal", "state"), [(True, "waiting"), (False, "cancelled")])
    def test_a_replay_that_overtakes_the_cancellation_has_the_same_effect(
        self, book, parent, keep_journal, state
    ):
        [child] = submit(book, parent)
        [grandchild] = submit(book, child)
        complete(book, child)
        book.run(requests.fail(**held(book, parent)))
        late = messages(book)
        book.run(requests.replay(parent, keep_journal=keep_journal))
        for _ in ("child", "grandchild"):
            for message_id in sorted(set(messages(book)) - set(late)):
                book.run(DeliverMessageArgs(message_id=message_id))
        deliver(book)
        assert states(book, grandchild) == [state]

    def test_a_child_that_is_rolling_back_does_not_get_a_corrected_input(self, book, parent):
        [child] = submit(book, parent)
        complete(book, parent)
        replay(book, parent, input_payload=b"2")
        register(book, child)
        submit(book, parent, child=submission(input_payload=b"2"))
        assert book.execution(child).replay_count == 0
        roll_back(book, child)
        assert states(book, child) == ["cancelled"]

    def test_a_running_child_is_not_reported_as_undone(self, book, parent):
        submit(book, parent)
        complete(book, parent)
        replay(book, parent)
        assert not group_of(book, parent, with_results=False).is_undone

    def test_a_grandchild_stays_cancelled_if_the_replay_has_already_ended(self, book, parent):
        [child] = submit(book, parent)
        [grandchild] = submit(book, child)
        complete(book, child)
        fail(book, parent)
        book.run(requests.replay(parent, keep_journal=True))
        fail(book, parent)
        assert book.execution(grandchild).replay_count == 0
