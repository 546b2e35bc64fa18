"""Explanations of executions that are running, or that wait for a worker."""

from flowfabric.contracts.explaining import Detail, WaitingReason
from flowfabric.contracts.limits import PRIORITY_MAX
from flowfabric.contracts.policy import missing_capabilities
from flowfabric.core.explain.commands import api_request, worker_command
from flowfabric.core.explain.facts import NAMES_SHOWN_MAX, Facts, Position, Reason, ending, listing
from flowfabric.core.explain.held_back import with_hold_back
from flowfabric.core.explain.positions import behind_words, tenant_words
from flowfabric.core.explain.slots import with_full_workers
from flowfabric.core.instants import duration_words
from flowfabric.core.journal.journal_formats import can_read, registered_formats
from flowfabric.core.journal.roles import step_title
from flowfabric.core.records import Execution, Lease, WorkerRegistration
from flowfabric.core.rules.lanes import GIVES_NO_WORK
from flowfabric.core.rules.shared.transitions import SUSPECT_LOSSES
from flowfabric.core.vocabulary import BlockerKind, LeaseState


def explain_active(facts: Facts) -> Reason:
    """Explain an execution that has a lease, which may have expired or been revoked."""
    execution, lease = facts.execution, facts.execution.lease
    assert lease is not None
    if lease.state is not LeaseState.HELD or lease.expires_at <= facts.now:
        return _lapsed(facts, lease)
    details: dict[str, Detail] = {
        "worker_instance_id": lease.worker_instance_id,
        "lease_expires_at": lease.expires_at,
        "attempt_index": execution.attempt_count - 1,
    }
    sentence = f"Running on the worker {lease.worker_instance_id}."
    names = tuple(step_title(step.name) for step in execution.running_steps)
    if steps := execution.running_steps:
        details |= {"running_step": steps[0].name, "running_step_since": steps[0].started_at}
        listed = [
            f"{name!r} for {duration_words(facts.now - step.started_at)}"
            for name, step in zip(names, steps, strict=True)
        ]
        sentence += f" It has been in the step{'s' * (len(steps) > 1)} {listing(listed)}."
    return Reason(WaitingReason.RUNNING, sentence, "", details, names)


def _lapsed(facts: Facts, lease: Lease) -> Reason:
    execution, worker = facts.execution, lease.worker_instance_id
    sentence = f"Waiting for another worker. The worker {worker} has stopped responding."
    if lease.state is LeaseState.REVOKED:
        sentence = f"Waiting for another worker. The run was taken from {worker}{ending(lease.revoke_reason)}"
    at, command = lease.reclaimable_at, ""
    if execution.pause_reason is not None:
        sentence += " No worker takes it over while it is paused."
        advice = "Unpause the run."
    elif lane_gives_no_work(facts):
        sentence += f" No worker takes it over while its lane is {facts.lane and facts.lane.state}."
        advice = f"Resume the lane {execution.lane_id!r}."
    elif at is not None and execution.lost_leases > SUSPECT_LOSSES:
        sentence += (
            f" The run has lost {execution.lost_leases} workers in a row, so the next one runs it alone"
            f"{f', {facts.when(at)}' if at > facts.now else ''}."
        )
        advice = "Check whether the run exhausts its worker's memory or crashes it."
    elif at is not None and at > facts.now:
        sentence += f" Another worker may take over {facts.when(at)}."
        advice = "Check why that worker stopped."
    elif capable_workers(facts):
        sentence += " The next free worker takes over."
        advice = "Check why that worker stopped."
    else:
        advice, command = _start_worker(facts), worker_command(execution)
    details: dict[str, Detail] = {
        "lease_state": lease.state,
        "worker_instance_id": worker,
        "lease_expired_at": lease.expires_at,
        "reclaimable_at": at,
        "lost_leases": execution.lost_leases,
        **worker_details(facts),
    }
    return Reason(WaitingReason.LEASE_LAPSED, sentence, advice, details, command=command)


def lane_gives_no_work(facts: Facts) -> bool:
    """Return whether the execution's lane is paused or disabled."""
    return facts.lane is not None and facts.lane.state in GIVES_NO_WORK


def explain_queued(facts: Facts) -> Reason:
    """Explain an execution that a worker may claim."""
    return with_hold_back(_by_queue(facts), facts.execution)


def _by_queue(facts: Facts) -> Reason:
    grant = facts.execution.grant
    if grant is not None and grant.expires_at > facts.now:
        return Reason(
            WaitingReason.GRANTED,
            f"Waiting for the worker {grant.worker_instance_id}, which has reserved the run. "
            f"The reservation expires {facts.when(grant.expires_at)}.",
            "Check that worker if the run does not start.",
            {"worker_instance_id": grant.worker_instance_id, "grant_expires_at": grant.expires_at},
        )
    if not capable_workers(facts):
        return explain_missing_worker(facts)
    return with_full_workers(explain_place_in_queue(facts), facts)


def explain_place_in_queue(facts: Facts) -> Reason:
    """Explain an execution that waits for its turn at a worker which can run it."""
    command = worker_command(facts.execution)
    lane, kind = facts.execution.lane_id, facts.execution.execution_kind
    _, ahead, is_all = facts.position or Position(BlockerKind.LANE, 0)
    details = {"ahead": ahead, "ahead_is_all": is_all, **worker_details(facts)}
    code, behind, advice = WaitingReason.CLAIMABLE, "", "Wait, or start more workers."
    if ahead:
        code, advice = WaitingReason.WAITING_ITS_TURN, "Start more workers, or raise the run's priority."
        behind = f", {behind_words(facts)}"
    limits = sorted(
        {worker.per_worker[kind] for worker in capable_workers(facts) if kind in worker.per_worker}
    )
    if not limits:
        first = f". It is the next run{tenant}" if (tenant := tenant_words(facts)) else ". This run is next"
        sentence = f"Waiting for a free worker in the lane {lane!r}{behind or first}."
        if ahead:
            command += f"\n{api_request('change_priority', facts.execution, new_priority=PRIORITY_MAX)}"
        return Reason(code, sentence, advice, details, (lane,), command)
    sentence = (
        f"Waiting for a worker with room for {kind!r} in the lane {lane!r}{behind}. "
        f"The option `per_worker` limits that handler to {' or '.join(map(str, limits))} at once on a worker."
    )
    advice = "Wait, start more workers, or raise that limit. If runs of that handler hang, cancel them."
    return Reason(code, sentence, advice, details | {"per_worker": limits[-1]}, (lane, kind), command)


def explain_missing_worker(facts: Facts) -> Reason:
    """Explain what the lane's workers lack to run an execution."""
    execution = facts.execution
    lane = f"the lane {execution.lane_id!r}"
    if not facts.workers:
        lack = f"None is running for {lane}."
    elif not _workers_with_handler(facts):
        lack = f"None in {lane} has {_describe_handler(execution)}."
    elif not _readers(facts):
        lack = f"Those in {lane} are too old to read its journal, which has format {execution.worker_format}."
    else:
        lack = f"None in {lane} has all the capabilities that it needs: the best lacks "
        lack += f"{listing(_fewest_missing(facts))}."
    return Reason(
        WaitingReason.NO_CAPABLE_WORKER,
        f"Waiting for a worker. {lack}",
        _start_worker(facts),
        worker_details(facts),
        (execution.lane_id, execution.execution_kind),
        worker_command(execution),
    )


def _start_worker(facts: Facts) -> str:
    execution = facts.execution
    offer = f" and offers {', '.join(execution.capabilities)}" if execution.capabilities else ""
    is_too_old = _workers_with_handler(facts) and not _readers(facts)
    worker = "a worker of the current FlowFabric version" if is_too_old else "a worker"
    return (
        f"Start {worker} for the lane {execution.lane_id!r} that has {_describe_handler(execution)}{offer}."
    )


def _workers_with_handler(facts: Facts) -> list[WorkerRegistration]:
    kind, version = facts.execution.execution_kind, facts.execution.version
    return [
        worker
        for worker in facts.workers
        if not worker.kinds or (kind in worker.kinds and worker.versions.get(kind, 1) >= version)
    ]


def _readers(facts: Facts) -> list[WorkerRegistration]:
    """Return the workers that have the execution's handler and read the format of its journal."""
    return [
        worker
        for worker in _workers_with_handler(facts)
        if can_read(registered_formats(worker.journal_formats), facts.execution)
    ]


def _describe_handler(execution: Execution) -> str:
    version = f" of version {execution.version} or later" if execution.version > 1 else ""
    return f"a handler for {execution.execution_kind!r}{version}"


def capable_workers(facts: Facts) -> list[WorkerRegistration]:
    """Return the live workers that could run the execution."""
    required = facts.execution.capabilities
    return [worker for worker in _readers(facts) if not missing_capabilities(required, worker.capabilities)]


def _fewest_missing(facts: Facts) -> tuple[str, ...]:
    """Return the required capabilities that the best-matching worker does not offer."""
    required = facts.execution.capabilities
    workers = _readers(facts) or _workers_with_handler(facts)
    lacking = [missing_capabilities(required, worker.capabilities) for worker in workers]
    return min(lacking, key=len, default=required)


def worker_details(facts: Facts) -> dict[str, Detail]:
    """Return the details that compare the execution's needs with the lane's workers."""
    offered = {capability for worker in facts.workers for capability in worker.capabilities}
    return {
        "lane_id": facts.execution.lane_id,
        "execution_kind": facts.execution.execution_kind,
        "workers_with_handler": len(_workers_with_handler(facts)),
        "required_capabilities": facts.execution.capabilities,
        "missing_capabilities": () if capable_workers(facts) else _fewest_missing(facts),
        "offered_capabilities": tuple(sorted(offered)[:NAMES_SHOWN_MAX]),
        "live_workers": len(facts.workers),
        "capable_workers": len(capable_workers(facts)),
    }
