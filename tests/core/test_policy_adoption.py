"""The budgets, cost limits and deadline that an execution adopts from its handler's policy."""

from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.policy import ExecutionPolicy, TimeoutPolicy
from flowfabric.core.policies import adopt_policy
from tests.core import requests
from tests.core.harness import NAMESPACE


def test_a_handlers_budgets_are_added_to_the_inherited_ones_once(book):
    parent, both, own = (budget_id_of(NAMESPACE, name) for name in ("parent", "both", "own"))
    child = book.execution(book.create())
    child.policy, child.adopts_budgets = ExecutionPolicy(budget_ids=(parent, both)), True
    adopt_policy(child, ExecutionPolicy(budget_ids=("both", "own")))
    adopt_policy(child, ExecutionPolicy(budget_ids=("later",)))
    assert child.policy.budget_ids == (parent, both, own)


def test_a_handlers_cost_limits_are_added_to_those_of_a_replay_once(book):
    execution = book.execution(book.create(policy=ExecutionPolicy(limits={"tokens": 9})))
    execution.adopts_limits = True
    adopt_policy(execution, ExecutionPolicy(limits={"tokens": 1, "cents": 2}))
    adopt_policy(execution, ExecutionPolicy(limits={"later": 3}))
    assert execution.limits == {"tokens": 9, "cents": 2}


def test_an_adopted_deadline_counts_from_the_latest_replay(book):
    execution_id = book.create()
    book.run(requests.cancel(execution_id))
    book.advance(60_000)
    book.run(requests.replay(execution_id))
    execution = book.execution(execution_id)
    adopt_policy(execution, ExecutionPolicy(timeout_policy=TimeoutPolicy(execution_deadline_ms=5_000)))
    assert execution.deadline_at == book.now + 5_000
