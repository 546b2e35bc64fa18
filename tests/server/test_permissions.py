"""A command does no more than its sender's role allows."""

import pytest

from flowfabric import errors
from flowfabric.contracts import AnswerQuestionArgs, SendSignalArgs
from flowfabric.contracts.budgets import CreateBudgetArgs, DeclareBudgetArgs
from flowfabric.contracts.bulk import BulkAct, StartBulkArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.keyring import ListWaitpointHmacKidsArgs, SeedWaitpointHmacSecretArgs
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.quotas import CreateQuotaPolicyArgs, DeclareQuotaPolicyArgs
from flowfabric.contracts.retention import (
    ReadRetentionArgs,
    SetRetentionArgs,
    TrimRetentionArgs,
    UnsetRetentionArgs,
)
from flowfabric.server.auth import Principal, Role
from flowfabric.server.permissions import as_principal, roles_for
from tests.core.harness import new_execution_id, new_id

SENDER, OPERATOR = (Principal("eve", None, frozenset({role})) for role in (Role.SIGNAL, Role.OPERATOR))


def test_only_an_operator_signals_in_another_name_or_without_a_declaration():
    signal = SendSignalArgs(
        execution_id=new_execution_id(), signal_id=new_id(), signal_name="go", source_identity="ada"
    )
    sent = as_principal(SENDER, signal)
    assert (sent.source_identity, sent.declared_only) == ("eve", True)
    assert as_principal(OPERATOR, signal) == signal


def test_only_an_operator_answers_for_another_person():
    answer = AnswerQuestionArgs(execution_id=new_execution_id(), name="approval", by="ada", payload=b"{}")
    with pytest.raises(errors.Unauthorized, match="only as 'eve'"):
        as_principal(SENDER, answer)
    assert as_principal(OPERATOR, answer) == answer


def holder(role, namespace=None):
    return Principal("eve", namespace, frozenset({role}))


def test_an_answer_bears_the_name_of_its_token():
    for by in ("", "eve"):
        answer = AnswerQuestionArgs(execution_id=new_execution_id(), name="approval", by=by, payload=b"{}")
        assert as_principal(SENDER, answer).by == "eve"


def test_only_a_reader_lists_the_questions_of_another_person():
    assert as_principal(SENDER, ListQuestionsArgs()).of == "eve"
    with pytest.raises(errors.Unauthorized):
        as_principal(SENDER, ListQuestionsArgs(of="ada"))
    assert as_principal(holder(Role.READ), ListQuestionsArgs(of="ada")).of == "ada"


def test_an_operator_may_start_every_bulk_action_except_a_deletion():
    actions = {
        act: StartBulkArgs(bulk_id=new_id(), namespace="shop", act=act, filter=ExecutionFilter(kind="order"))
        for act in BulkAct
    }
    deletion = actions.pop(BulkAct.DELETE)
    with pytest.raises(errors.Unauthorized, match="role admin"):
        as_principal(OPERATOR, deletion)
    assert as_principal(holder(Role.ADMIN), deletion) == deletion
    for action in actions.values():
        assert as_principal(OPERATOR, action) == action


def test_an_admin_of_one_namespace_may_not_affect_all_namespaces():
    seed = SeedWaitpointHmacSecretArgs(kid="k1", secret_hex="ab" * 32)
    periods = ReadRetentionArgs(), SetRetentionArgs(retention_ms=0), UnsetRetentionArgs()
    for command in (*periods, TrimRetentionArgs(), ListWaitpointHmacKidsArgs(), seed):
        with pytest.raises(errors.Unauthorized, match="all namespaces"):
            as_principal(holder(Role.ADMIN, "shop"), command)
        assert as_principal(holder(Role.ADMIN), command) == command


@pytest.mark.central
@pytest.mark.parametrize("role", [Role.SUBMIT, Role.WORKER, Role.OPERATOR])
def test_a_submitter_only_confirms_the_limits_that_workers_and_operators_create(role):
    quota = CreateQuotaPolicyArgs(
        quota_policy_id=new_id(), window_seconds=1, max_requests_per_window=1, max_concurrent=1
    )
    budget = CreateBudgetArgs(
        budget_id=new_id(),
        scope_type="",
        scope_id="",
        enforcement_mode="strict",
        on_hard_limit="deny",
        on_soft_limit="warn",
        reset_interval_ms=0,
        dimensions=("tokens",),
        hard_limits=(1,),
        soft_limits=(1,),
    )
    sent = [
        as_principal(holder(role), quota),
        as_principal(holder(role), budget),
        as_principal(holder(role), DeclareQuotaPolicyArgs(quota=quota)).quota,
        as_principal(holder(role), DeclareBudgetArgs(budget=budget)).budget,
    ]
    assert [command.existing_only for command in sent] == [role is Role.SUBMIT] * 4


@pytest.mark.central
@pytest.mark.parametrize(
    ("operation", "roles"),
    [
        ("read_run", {"read", "submit", "worker", "operator", "admin"}),
        ("create_execution", {"submit", "operator", "admin"}),
        ("claim_batch", {"worker", "admin"}),
        ("create_budget", {"submit", "worker", "operator", "admin"}),
        ("send_signal", {"signal", "operator", "admin"}),
        ("read_waitpoint_token", {"operator", "admin"}),
        ("delete_flow", {"admin"}),
        ("read_retention", {"admin"}),
        ("set_retention", {"admin"}),
        ("unset_retention", {"admin"}),
    ],
)
def test_an_operation_is_open_to_its_role_and_to_the_roles_that_include_it(operation, roles):
    assert {role for role in Role if holder(role).may(roles_for(operation))} == roles
