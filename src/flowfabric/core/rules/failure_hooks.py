"""Submitting failure hooks.

A hook is an ordinary execution in the partition of the execution that failed, so one commit creates it and
deletes the outbox message. Its input contains a copy of the original's input.
"""

from contextlib import suppress

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.core.instants import shown_time
from flowfabric.core.merges import inherited_overlap
from flowfabric.core.origins import seed_under
from flowfabric.core.payloads.coded_payloads import Parts, coded_header, wrap_parts
from flowfabric.core.payloads.input_bindings import UNBOUND
from flowfabric.core.payloads.payload_marks import embedded
from flowfabric.core.records import Ending, Execution, Message, Payload, key_for
from flowfabric.core.rules.declarations import declarations_key, with_declaration
from flowfabric.core.rules.forks import TAGS_LEFT_OUT
from flowfabric.core.rules.shared.failure_hooks import FAILED
from flowfabric.core.rules.submissions import add_execution
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Work


def submit_failure_hook(work: Work, execution: Execution, ending: Ending) -> None:
    """Create the failure hook's execution, even if its lane is draining or disabled."""
    hook = None if execution.policy is None else execution.policy.on_failure
    if hook is None or execution.removing_since is not None:
        return
    work.load(key_for(Payload, execution.execution_id), declarations_key(execution.namespace, hook.kind))
    payload = work.read(Payload, execution.execution_id)
    if payload is None or work.read_new(Execution, ending.hook_id) is not None:
        return
    fields = {
        "execution_id": execution.execution_id,
        "kind": execution.execution_kind,
        "state": ending.state,
        "reason": ending.reason,
        "category": ending.category,
        "step": ending.step,
    }
    if ending.ended_at is not None:
        fields["ended_at"] = shown_time(ending.ended_at).replace(" ", "T")
    if ending.superseded_by is not None:
        fields["superseded_by"] = ending.superseded_by
    numbers = {} if ending.generation is None else {"generation": ending.generation}
    own = payload.data, execution.payload_encoding
    if coded_header(*own):
        data, encoding = wrap_parts(Parts(payloads=[own], fields=fields, numbers=numbers))
    else:
        data, encoding = embedded({**fields, **numbers}, "input", *own), "json"
    bare = CreateExecutionArgs(
        execution_id=ending.hook_id,
        namespace=execution.namespace,
        lane_id=hook.lane_id,
        execution_kind=hook.kind,
        input_payload=data,
        payload_encoding=encoding,
        input_binding=UNBOUND,
        priority=0,
        creator_identity="on_failure",
        tags={key: value for key, value in execution.tags.items() if key not in TAGS_LEFT_OUT},
        declared_parts=(DeclaredPart.LANE, DeclaredPart.PRIORITY, DeclaredPart.POLICY),
    )
    declared, created = with_declaration(work, bare), None
    # A missing budget or quota must not lose the hook. Its first claim adopts the handler's policy instead.
    with suppress(errors.BudgetNotFound, errors.QuotaPolicyNotFound):
        created = add_execution(work, declared)
    created = created or add_execution(work, replace(declared, policy=None))
    created.hook_of, created.overlap = execution.execution_id, inherited_overlap(execution)
    # The hook's input has the time of the failure, so it is left out of the seed.
    created.key_seed = seed_under(execution, FAILED, ending.generation or 0)


def has_open_hook(work: Work, execution: Execution) -> bool:
    """Return whether a failure hook of the execution is unfinished, or has yet to be submitted."""
    if not execution.hook_ids:
        return False
    if work.read(Message, f"{execution.execution_id}/{FAILED}/{execution.replay_count}/0") is not None:
        return True
    return any(hook and not is_terminal(hook) for hook in work.read_all(Execution, execution.hook_ids))
