"""The roles that may execute each operation. An operation that is not listed requires ``admin``."""

from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.budgets import CreateBudgetArgs, DeclareBudgetArgs
from flowfabric.contracts.bulk import BulkAct, StartBulkArgs
from flowfabric.contracts.keyring import (
    ListWaitpointHmacKidsArgs,
    RotateWaitpointHmacSecretAllArgs,
    RotateWaitpointHmacSecretArgs,
    SeedWaitpointHmacSecretArgs,
)
from flowfabric.contracts.questions import AnswerQuestionArgs, ListQuestionsArgs
from flowfabric.contracts.quotas import CreateQuotaPolicyArgs, DeclareQuotaPolicyArgs
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.retention import (
    ReadRetentionArgs,
    SetRetentionArgs,
    TrimRetentionArgs,
    UnsetRetentionArgs,
)
from flowfabric.contracts.schedules import CreateScheduleArgs, DeclareScheduleArgs
from flowfabric.contracts.signals import SendSignalArgs
from flowfabric.engine.layers import operation_name
from flowfabric.errors import Unauthorized
from flowfabric.server.auth import Principal, Role

_READS: Final = frozenset({Role.READ})
_SUBMITS: Final = frozenset({Role.SUBMIT})
_WORKS: Final = frozenset({Role.WORKER})
_SIGNALS: Final = frozenset({Role.SIGNAL})
_OPERATES: Final = frozenset({Role.OPERATOR})

_CREATIONS: Final = (CreateBudgetArgs, CreateQuotaPolicyArgs, CreateScheduleArgs, DeclareScheduleArgs)
"""The commands that create a budget, a quota policy or a schedule.

A token with only the ``submit`` role may send them, but only to confirm that the object already exists.
"""

STORE_WIDE: Final = frozenset(
    {
        ListWaitpointHmacKidsArgs,
        ReadRetentionArgs,
        RotateWaitpointHmacSecretAllArgs,
        RotateWaitpointHmacSecretArgs,
        SeedWaitpointHmacSecretArgs,
        SetRetentionArgs,
        TrimRetentionArgs,
        UnsetRetentionArgs,
    }
)
"""Commands that affect all namespaces. A token bound to one namespace may never send them."""

_GROUPS: Final[dict[frozenset[Role], tuple[str, ...]]] = {
    _READS: (
        "capabilities",
        "count_executions",
        "count_states",
        "count_versions",
        "describe_bulk",
        "describe_edge",
        "describe_execution",
        "describe_flow",
        "describe_lane",
        "describe_schedule",
        "list_schedules",
        "evaluate_flow_eligibility",
        "explain_execution",
        "explain_lanes",
        "find_ids",
        "get_budget_status",
        "get_execution_namespace",
        "get_execution_result",
        "list_attempts",
        "list_budgets",
        "list_children",
        "list_bulks",
        "list_declarations",
        "list_edges",
        "list_events",
        "list_execution_summaries",
        "list_executions",
        "list_expired_leases",
        "list_failure_reasons",
        "list_flow_members",
        "list_flows",
        "list_kinds",
        "list_lanes",
        "list_lock_queue",
        "list_locks",
        "list_pending_waitpoints",
        "list_recent_flows",
        "list_quota_keys",
        "list_quota_policies",
        "list_signals",
        "list_steps",
        "list_suspended",
        "list_top_spenders",
        "list_waitpoint_hmac_kids",
        "list_workers",
        "log_export",
        "observe_signals",
        "ping",
        "preview_bulk",
        "preview_parents",
        "read_budget_history",
        "read_child_group",
        "require_ended_children",
        "read_cost",
        "read_demand",
        "read_exec_core_fields",
        "read_execution_context",
        "read_execution_info",
        "read_execution_state",
        "read_flow_graph",
        "read_frames",
        "read_journal",
        "read_kind_history",
        "read_lock",
        "read_logs",
        "read_note",
        "read_notes",
        "read_next_claim",
        "read_operator_log",
        "read_parent_results",
        "read_position",
        "read_quota_policy_limits",
        "read_run",
        "read_steps",
        "read_summary",
        "read_tallies",
        "scan_eligible",
        "server_time",
        "sum_costs",
        "tail_events",
        "tail_frames",
    ),
    _SUBMITS: (
        "add_edges",
        "add_execution_to_flow",
        "apply_dependency_to_child",
        "cancel_execution",
        "cancel_flow",
        "create_execution",
        "create_flow",
        "set_edge_group_policy",
        "set_execution_tags",
        "set_flow_tags",
        "stage_dependency_edge",
        "submit_flow",
    ),
    _WORKS: (
        "append_frame",
        "append_logs",
        "cancel_children",
        "change_quota_key",
        "claim_batch",
        "claim_compensation",
        "claim_execution",
        "claim_for_worker",
        "claim_resumed_execution",
        "complete_execution",
        "create_pending_waitpoint",
        "delay_execution",
        "deregister_worker",
        "fail_execution",
        "fix_parent_results",
        "heartbeat_worker",
        "hold_back_execution",
        "begin_rollback",
        "fix_result",
        "issue_claim_grant",
        "issue_grant_and_claim",
        "issue_reclaim_grant",
        "move_to_waiting_children",
        "publish_declaration",
        "read_pending_work",
        "reclaim_execution",
        "record_cost",
        "record_sleep",
        "record_step",
        "register_worker",
        "renew_lease",
        "report_stop",
        "report_usage",
        "request_approval",
        "request_lock",
        "reserve_usage",
        "settle_usage",
        "submit_children",
        "suspend_branches",
        "suspend_execution",
        "update_progress",
        "withdraw_declaration",
        "write_notes",
        "write_reply",
        "write_tags",
    ),
    _SUBMITS | _WORKS | _OPERATES: (
        "create_budget",
        "create_quota_policy",
        "create_schedule",
        "declare_budget",
        "declare_quota_policy",
        "declare_schedule",
    ),
    # Workers may expire an execution too, because the command has no effect before the execution's deadline.
    _WORKS | _OPERATES: ("expire_execution", "hold_budget", "read_hash_seed"),
    _SIGNALS: ("answer_question", "buffer_signal", "deliver_signal", "send_signal"),
    _READS | _SIGNALS: ("find_run", "list_questions", "read_reply"),
    _OPERATES: (
        "advance_bulk",
        "block_execution",
        "block_route",
        "cancel_flow_header",
        "change_budget_limits",
        "change_priority",
        "change_quota_limits",
        "check_admission",
        "close_waitpoint",
        "delete_declarations",
        "deliver_approval_signal",
        "expire_suspension",
        "fork_execution",
        "mark_lease_expired",
        "mark_worker_dead",
        "pause_execution",
        "promote_blocked_to_eligible",
        "promote_delayed",
        "read_waitpoint_token",
        "reconcile_budget_counters",
        "reconcile_quota_counters",
        "release_admission",
        "release_budget",
        "remove_budget_overrides",
        "remove_quota_overrides",
        "remove_schedule_overrides",
        "replay_execution",
        "replay_flow",
        "report_usage_admin",
        "reset_budget",
        "resolve_dependency",
        "resume_execution",
        "revoke_answer",
        "revoke_lease",
        "run_now",
        "start_bulk",
        "stop_bulk",
        "unblock_execution",
        "unpause_execution",
        "waive_execution",
        "set_lane_state",
        "backfill_schedule",
        "change_schedule",
        "delete_schedule",
        "pause_schedule",
        "resume_schedule",
        "trigger_schedule",
    ),
    frozenset({Role.ADMIN}): (
        "delete_execution",
        "delete_flow",
        "read_retention",
        "rotate_waitpoint_hmac_secret",
        "rotate_waitpoint_hmac_secret_all",
        "seed_waitpoint_hmac_secret",
        "set_retention",
        "trim_retention",
        "unset_retention",
    ),
}

OPERATION_ROLES: Final[dict[str, frozenset[Role]]] = {
    operation: roles for roles, operations in _GROUPS.items() for operation in operations
}


def roles_for(operation: str) -> frozenset[Role]:
    """Return the roles that may execute an operation. Any one of them is sufficient."""
    return OPERATION_ROLES.get(operation, frozenset({Role.ADMIN}))


def is_read(command: Command[Any]) -> bool:
    """Return whether the role ``read`` may send a command, which therefore changes no record."""
    return Role.READ in roles_for(operation_name(type(command)))


def may_answer_for_others(principal: Principal) -> bool:
    """Return whether the principal may answer a question in another person's name."""
    return principal.may(_OPERATES)


def as_principal[C: Command[Any]](principal: Principal, command: C) -> C:
    """Return ``command``, adjusted so that it does no more than the principal is allowed to do.

    For example, only operators may act in another person's name.

    Raises:
        Unauthorized: the command answers for another person, lists another person's inbox without the role
            ``read``, deletes without the role ``admin``, or affects all namespaces while the principal is
            bound to one.
    """
    if principal.namespace is not None and type(command) in STORE_WIDE:
        raise Unauthorized(
            f"This operation affects all namespaces, but the {principal.noun} is bound to a single "
            "namespace. Use a token from `flowfabric new-token --everywhere`."
        )
    is_deletion = isinstance(command, StartBulkArgs) and command.act is BulkAct.DELETE
    if is_deletion and not principal.may(roles_for("delete_execution")):
        raise Unauthorized("Deleting runs requires the role admin.")
    if isinstance(command, AnswerQuestionArgs) and not may_answer_for_others(principal):
        return replace(command, by=_own_name(principal, command.by))
    if isinstance(command, ListQuestionsArgs) and not principal.may(_READS):
        return replace(command, of=_own_name(principal, command.of))
    if isinstance(command, SendSignalArgs) and not principal.may(_OPERATES):
        return replace(command, source_identity=principal.name, declared_only=True)
    if isinstance(command, ListExecutionSummariesArgs) and not principal.may(_WORKS | _OPERATES):
        return replace(command, masks_secrets=True)
    return command if principal.may(_WORKS | _OPERATES) else _confirming_only(command)


def _confirming_only[C: Command[Any]](command: C) -> C:
    """Restrict a command that creates or declares an object to confirming that the object already exists.

    This sets the command's ``existing_only`` field. Other commands are returned unchanged.
    """
    if isinstance(command, DeclareBudgetArgs):
        return replace(command, budget=_confirming_only(command.budget))
    if isinstance(command, DeclareQuotaPolicyArgs):
        return replace(command, quota=_confirming_only(command.quota))
    return replace(command, existing_only=True) if isinstance(command, _CREATIONS) else command


def _own_name(principal: Principal, requested_name: str | None) -> str:
    if requested_name and requested_name != principal.name:
        raise Unauthorized(
            f"This {principal.noun} may act only as {principal.name!r}. "
            "Acting as another person requires the role operator."
        )
    return principal.name
