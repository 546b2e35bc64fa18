"""The facts of every situation that has an explanation of its own."""

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.budgets import EnforcementMode, OnHardLimit
from flowfabric.contracts.conditions import (
    ByName,
    Composite,
    Count,
    CountKind,
    OperatorOnly,
    Single,
    TimeoutOnly,
)
from flowfabric.contracts.flows import EdgeSnapshot, FlowCancellationPolicy
from flowfabric.contracts.journal import FailedTry
from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.questions import ApprovalTerms
from flowfabric.contracts.quotas import QuotaPolicyLimits
from flowfabric.contracts.replies import AwaitedValue
from flowfabric.contracts.states import (
    AttemptLifecycle,
    AttemptType,
    BlockingReason,
    LaneState,
    LifecyclePhase,
    TerminalOutcome,
)
from flowfabric.contracts.steps import RunningStep
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core import records
from flowfabric.core.explain.facts import Facts, KindSince, Position, WorkerLoad
from flowfabric.core.journal.left_steps import LeftStep
from flowfabric.core.records.locks import LockHolder
from flowfabric.core.vocabulary import BlockerKind, Continuation, GrantKind, LeaseState
from flowfabric.errors import RunFailed

SECOND, MINUTE, HOUR, DAY = 1_000, 60_000, 3_600_000, 86_400_000
NOW = 1_000 * DAY
ID, OTHER, THIRD = (f"{{fp:1}}:00000000-0000-4000-8000-00000000000{number}" for number in (1, 2, 3))


def record(kind, /, **fields):
    """Build a struct whose other required fields are blank."""
    required = (field.name for field in msgspec.structs.fields(kind) if field.required)
    return kind(**dict.fromkeys(required, "") | fields)


def facts(**fields):
    own = {name: fields.pop(name) for name in Facts.__struct_fields__ if name in fields}
    defaults = {"execution_id": ID, "lane_id": "mail", "execution_kind": "order", "created_at": 0}
    execution = record(records.Execution, **defaults | fields)
    children = {records.child_id(ID, 0, number): "ship" for number in range(3)}
    return Facts(execution=execution, now=NOW, kinds={OTHER: "pay", THIRD: "pack", **children}, **own)


def worker(**fields):
    return (record(records.WorkerRegistration, **{"capabilities": (), "journal_formats": (3, 4)} | fields),)


def loaded(slots, *kinds, leases=None, waited=2 * MINUTE, **fields):
    """Return the facts of a run whose one worker has run these handlers for a quarter of an hour."""
    workers = worker(concurrency=slots, **fields)
    runs = tuple(KindSince(kind, NOW - 15 * MINUTE) for kind in kinds)
    load = WorkerLoad(*workers, leases or len(runs), runs)
    return facts(workers=workers, loads=(load,), heads=(KindSince("order", NOW - waited),))


def lane(state=LaneState.PAUSED):
    return record(records.Lane, state=state, reason="the provider is down")


def leased(*, lease=None, **fields):
    held = record(records.Lease, **{"worker_instance_id": "w1", "expires_at": NOW + MINUTE} | (lease or {}))
    return facts(phase=LifecyclePhase.ACTIVE, lease=held, **fields)


def lapsed(*, after=None, **fields):
    return leased(lease={"expires_at": NOW - SECOND, "reclaimable_at": after and NOW + after}, **fields)


def blocked(kind, detail="", after=None, *, blocker=None, **fields):
    more = {"reason": BlockingReason.WAITING_FOR_DELAY, **(blocker or {})}
    return facts(
        blockers=(records.Blocker(kind=kind, detail=detail, until_ms=after and NOW + after, **more),),
        **fields,
    )


def budget(used=10, *, expiring=((20, 4), (40, 6)), per=MINUTE, overrides=(), pacing=None, **fields):
    """Return a budget of ten requests, and its usage. ``expiring`` has pairs of seconds and requests."""
    settings = records.Settings(declared={records.PER: per}, overrides=overrides)
    limits = {"hard_limits": {"requests": 10}, "enforcement_mode": EnforcementMode.STRICT}
    limits["on_hard_limit"] = OnHardLimit.PAUSE
    parts = tuple((NOW + after * SECOND, {"requests": amount}) for after, amount in expiring if per)
    return (
        record(records.Budget, budget_id="id", name="llm", settings=settings, **limits, **fields),
        record(records.BudgetUsage, usage={"requests": used}, expiring=parts, pacing=pacing),
    )


def wanting(requests, *arguments, **fields):
    waits = (HeadroomWait(budget_id="id", dimension="requests", amount=requests),)
    detail = f"budget llm has no room for {requests} more requests"
    return blocked(BlockerKind.BUDGET, detail, awaited_headroom=waits, budget=budget(*arguments, **fields))


def asleep(after=3 * DAY, **fields):
    return blocked(BlockerKind.TIME, after=after, continuation=Continuation.RESUME, **fields)


def failed_try(**fields):
    failed = FailedTry(step="gather[0]/1 > charge", number=2, error="TimeoutError: no answer", **fields)
    return record(records.JournalRecord, failed_try=failed, wake_at=NOW + 30 * SECOND)


def signal(name, timeout=None, **fields):
    use = records.WaitUse(name, 0, 0, timeout and NOW + timeout)
    return record(records.Waitpoint, waitpoint_id=name, required_signal_names=(name,), wait=use, **fields)


def question(text, timeout=None, **fields):
    asked = record(records.Question, name="approval", text=text, deadline=timeout and NOW + timeout, **fields)
    return replace(signal("approval", timeout, question=asked), waitpoint_id=text)


def suspended(condition, after=None, behavior="auto_resume_with_timeout_signal", *, alone=True, **fields):
    suspension = record(
        records.Suspension,
        condition=msgspec.msgpack.encode(condition),
        waitpoint_ids=tuple(waitpoint.waitpoint_id for waitpoint in fields.get("waitpoints", ())),
        timeout_at=after and NOW + after,
        timeout_behavior=behavior,
        continuation_metadata_pointer="journal:wait:0:paid" if alone else None,
    )
    return facts(phase=LifecyclePhase.SUSPENDED, suspension=suspension, **fields)


def paid(*args, **fields):
    condition = Single(waitpoint_key="paid:0", matcher=ByName(name="paid"))
    return suspended(condition, *args, waitpoints=(signal("paid"),), **fields)


def several(*waitpoints, after=None, **fields):
    anything = Count(n=1, count_kind=CountKind.DISTINCT_SIGNALS, waitpoints=("a",))
    return suspended(Composite(body=anything), after, alone=False, waitpoints=waitpoints, **fields)


def mailbox(*names):
    return record(
        records.Waitpoint, buffered=tuple(records.BufferedSignal(0, "", name, "", "") for name in names)
    )


def children(size, ended=b""):
    fields = {"execution_id": ID, "parent_created_at": 0, "first": 0, "submitted": size}
    return (record(records.ChildGroup, size=size, ended=ended, **fields),)


def upstreams(needed, *ids):
    edges = tuple(record(EdgeSnapshot, upstream_execution_id=upstream) for upstream in ids)
    return blocked(BlockerKind.DEPENDENCIES, unresolved_dependencies=needed, open_edges=edges)


def quota(**fields):
    limits = {"window_seconds": 60, "max_requests_per_window": 100, "max_concurrent": 0, "active": 4}
    usage = record(QuotaPolicyLimits, name="mail", **limits | fields)
    return blocked(BlockerKind.QUOTA, blocker={"waits_for": "id"}, quota=usage, quota_key="acme")


def with_lock(base, holder, **fields):
    execution = replace(base.execution, lock=records.LockUse(name="account/7", request_number=1))
    lock = record(records.Lock, name="account/7", holder=holder and f"{holder}~1", waiting=2)
    return replace(base, execution=execution, lock=lock, **fields)


def with_places(own, holders, *, base=None, first=ID, granting_at=None):
    base = with_lock(base or blocked(BlockerKind.LOCK), "")
    lock = replace(base.lock, first=f"{first}~1")
    lock.set_holders(LockHolder(f"{one}~1", places, granting_at) for one, places in holders.items())
    return replace(base, execution=replace(base.execution, places=own), lock=lock)


def merged(action, size=0, **fields):
    return records.OverlapUse(newest_id="id", policy=OverlapPolicy(action=action, size=size), **fields)


def ended(outcome, **fields):
    return facts(phase=LifecyclePhase.TERMINAL, outcome=outcome, completed_at=NOW - 5 * MINUTE, **fields)


def cancelled(by, reason="no longer needed"):
    return ended(TerminalOutcome.CANCELLED, cancelled_by=by, cancellation_reason=reason)


def fixed_result():
    return {"rollback": record(records.Rollback, outcome=TerminalOutcome.SUCCESS, done=1), "on_end_count": 2}


def rollback(**fields):
    return {"rollback": record(records.Rollback, outcome="failed", done=1, **fields), "compensations": 3}


def votes(count):
    return Composite(body=Count(n=3, count_kind=CountKind.DISTINCT_SOURCES, waitpoints=("a",), **count))


BY_CHILD = f"RunFailed: {RunFailed(execution_id=OTHER, reason='no stock')}"
FAILED = {"failure_reason": "ValueError: no such postcode"}
GPU = {"required_capabilities": ("big", "gpu")}
ATTEMPT = record(
    records.Attempt, attempt_type=AttemptType.INITIAL, state=AttemptLifecycle.ENDED_FAILURE, **FAILED
)
QUORUM = {
    "terms": ApprovalTerms(of=("ana", "ben", "cleo"), quorum=2),
    "votes": (records.Vote("ben", True, 1),),
}
MISFIT = "the input does not fit the handler: missing required field `cost`"
SITUATIONS = {
    "a signal": paid(14 * DAY),
    "a signal without a timeout": paid(),
    "a signal whose timeout is overdue": paid(-10 * SECOND),
    "a signal, and a mistyped one has arrived": paid(DAY, mailbox=mailbox("payed", "payed")),
    "a signal, in a run with a deadline": paid(14 * DAY, deadline_at=NOW + 2 * DAY),
    **{f"a signal, or else {then}": paid(HOUR, then) for then in ("fail", "cancel", "expire", "escalate")},
    "any signal": suspended(Single(waitpoint_key="a")),
    "several signals of one name": suspended(votes({"matcher": ByName(name="vote")})),
    "several signals of any name": suspended(votes({})),
    "two signals": several(signal("paid", DAY), signal("packed", 3 * DAY), after=DAY),
    "two signals without timeouts": several(signal("paid"), signal("packed")),
    "a signal beside a sleep": several(signal("paid", DAY), after=3 * HOUR),
    "a signal beside a child": several(signal("paid"), child_groups=children(1)),
    "a signal beside a retry": several(signal("paid"), after=30 * SECOND, next_try=failed_try()),
    "an operator": suspended(OperatorOnly()),
    "an operator, without a record": facts(phase=LifecyclePhase.SUSPENDED),
    "a timeout alone": suspended(TimeoutOnly(), 3 * HOUR),
    "an approval": several(question("Refund 40 euros?", DAY, terms=ApprovalTerms()), after=HOUR),
    "an approval by two of three": several(question("Refund 40 euros?", 3 * DAY, **QUORUM)),
    "an answer beside other runs": several(question("Which size?"), awaited_executions=(OTHER, THIRD) * 2),
    "an answer": several(question("How shall it travel?")),
    "two answers": several(question("Which size?", 2 * DAY), question("Which colour?")),
    "a sleep": asleep(),
    "a sleep that is overdue": asleep(-2 * MINUTE),
    "a start time": blocked(BlockerKind.TIME, after=2 * HOUR),
    "a provider's pause": asleep(30 * SECOND, pause_ends_at=NOW + 30 * SECOND),
    "a step's next try": asleep(30 * SECOND, next_try=failed_try()),
    "a step's next try, at the provider's time": asleep(30 * SECOND, next_try=failed_try(is_hinted=True)),
    "the next attempt": blocked(
        BlockerKind.TIME,
        after=4 * MINUTE,
        blocker={"reason": BlockingReason.WAITING_FOR_RETRY_BACKOFF},
        attempt=ATTEMPT,
        attempt_count=1,
    ),
    "a batch": blocked(BlockerKind.TIME, after=MINUTE, overlap=merged(OverlapAction.BATCH, 10, items=4)),
    "a debounce": blocked(
        BlockerKind.TIME, after=MINUTE, overlap=merged(OverlapAction.DEBOUNCE, submissions=3)
    ),
    "a child": blocked(BlockerKind.CHILDREN, child_groups=children(1)),
    "many children": blocked(BlockerKind.CHILDREN, after=3 * HOUR, child_groups=children(2_000, b"\x03")),
    "children, without a record": blocked(BlockerKind.CHILDREN),
    "other runs": blocked(BlockerKind.CHILDREN, awaited_executions=(OTHER, THIRD, OTHER, THIRD)),
    "a lost wake-up": blocked(BlockerKind.CHILDREN, awaited_executions=(OTHER,), lost_wait="result"),
    "another run's note": blocked(
        BlockerKind.CHILDREN,
        awaited_executions=(OTHER,),
        awaited_values=(AwaitedValue(execution_id=OTHER, note="link"),),
    ),
    "other runs of its schedule": blocked(BlockerKind.SIBLINGS, tags={"flowfabric.schedule": "nightly"}),
    "earlier siblings": blocked(BlockerKind.SIBLINGS, "10 of these 200 children run at a time"),
    "an upstream": upstreams(1, OTHER),
    "one of two upstreams": upstreams(1, OTHER, THIRD),
    "upstreams, without a record": upstreams(1),
    "a free worker": facts(workers=worker()),
    "a free worker, in a queue": facts(workers=worker(), position=Position(BlockerKind.LANE, 12)),
    "a free worker, as a tenant's first run": facts(workers=worker(), tags={TENANT_TAG: "acme"}),
    "a quota, as its first run": blocked(BlockerKind.QUOTA, position=Position(BlockerKind.QUOTA, 0)),
    "a budget, behind its tenant's runs": blocked(
        BlockerKind.BUDGET, position=Position(BlockerKind.BUDGET, 2), tags={TENANT_TAG: "acme"}
    ),
    "full workers": loaded(4, "report", "export", "export", "export"),
    "full workers, for less than a minute": loaded(1, "export", waited=MINUTE - 1),
    "a handler's limit": loaded(2, "parent", "order", per_worker={"order": 1}),
    "a handler's limit, in a queue": facts(
        workers=worker(per_worker={"order": 3}) + worker(per_worker={"order": 2}),
        position=Position(BlockerKind.LANE, 12),
    ),
    "full workers, with stopped runs": loaded(2, waited=0, stuck_slots={"export": 2}),
    "full workers, with one slot": loaded(1, "export", waited=MINUTE),
    "full workers, with more runs than are read": loaded(2_000, *"abcdefg", leases=2_001),
    "a free worker, in a long queue": facts(
        workers=worker(), position=Position(BlockerKind.LANE, 1_000, is_all=False)
    ),
    "a worker with a grant": facts(
        grant=record(records.Grant, kind=GrantKind.CLAIM, worker_instance_id="w1", expires_at=NOW + 5_000)
    ),
    "no worker": facts(),
    "no worker with the handler": facts(workers=worker(kinds=("pay",))),
    "no worker with the version": facts(
        workers=worker(kinds=("order",)),
        required_capabilities=(f"{records.handler_for('order')}{records.VERSION_MARK}2",),
    ),
    "no worker with the capabilities": facts(workers=worker(capabilities=("big",)), **GPU),
    "no worker of this release": facts(
        workers=worker(journal_formats=(3,)), attempt=ATTEMPT, journal_format=4
    ),
    "a pause": blocked(BlockerKind.OPERATOR, "the address is being checked"),
    "running, and paused": leased(pause_reason=""),
    "a pause before a step's next try": blocked(BlockerKind.OPERATOR, next_try=failed_try()),
    "a paused lane": blocked(BlockerKind.LANE, lane=lane()),
    "a block by policy": blocked(BlockerKind.LANE, "the tenant is suspended"),
    "a budget": blocked(
        BlockerKind.BUDGET, "budget llm: the hard limit of tokens is reached", blocker={"waits_for": "id"}
    ),
    "a budget without resets": wanting(1, per=0),
    "a budget with resets": wanting(1, per=0, next_reset_at=NOW + 3 * HOUR),
    "a budget with per": wanting(4),
    "a budget with per, for a large call": wanting(5),
    "a budget with per and long calls": wanting(1, expiring=()),
    "a budget with per and room": wanting(1, 9),
    "a budget on hold": wanting(1, held_until=NOW + 30 * SECOND),
    "a full budget on hold": wanting(5, held_until=NOW + 30 * SECOND),
    "a budget after its hold": wanting(1, held_until=NOW - SECOND),
    "a paced budget": wanting(1, 9, pacing=records.Pacing(until=NOW + MINUTE)),
    "a lowered budget": wanting(
        11, overrides=(Override(setting="hard.requests", value=10, declared=20, changed_at=NOW),)
    ),
    "a budget beside children": blocked(BlockerKind.CHILDREN, budget=budget()),
    "a budget, by hand": blocked(BlockerKind.BUDGET),
    "a quota": blocked(BlockerKind.QUOTA, "quota policy mail: 4 are running", blocker={"waits_for": "id"}),
    **{
        f"a key's rate in {seconds} s": quota(window_seconds=seconds, window_full_until=NOW + 900)
        for seconds in (1, 60, 600, 3_600, 86_400)
    },
    "a key's concurrency": quota(max_concurrent=4),
    "a quota of 0": quota(zero_limits=("max_concurrent",)),
    "a key's earlier runs": quota(),
    "a lock": with_lock(blocked(BlockerKind.LOCK), OTHER),
    "a lock that is free": with_lock(blocked(BlockerKind.LOCK), ""),
    "a signal, under a lock": with_lock(paid(DAY), ID),
    "a full lock": with_places(3, {OTHER: 3, THIRD: 2}),
    "a holder that must be alone": with_places(3, {OTHER: 1}),
    "a lock to hold alone": with_places(None, {OTHER: 3}),
    "fewer places than the holders": with_places(2, {OTHER: 3, THIRD: 3}),
    "a free place": with_places(3, {OTHER: 3}),
    "a free place, behind a run with fewer": with_places(3, {OTHER: 3}, first=THIRD),
    "a free place, during a grant": with_places(3, {OTHER: 3}, first=THIRD, granting_at=NOW),
    "a signal, in one of several places": with_places(3, {OTHER: 3, ID: 3}, base=paid(DAY)),
    "a deadlock": with_lock(blocked(BlockerKind.LOCK), OTHER, deadlock=(OTHER, THIRD)),
    "held back": blocked(BlockerKind.ROUTE, "the key service is unreachable", 30 * SECOND),
    "held back by strictness, and queued": facts(
        hold_back=records.HoldBack(reason="'charge' is not called", if_waived="'pay' runs"), workers=worker()
    ),
    "held back for drift": blocked(BlockerKind.ROUTE, "drift: 'send' differs", 30 * SECOND),
    "paused after drift": blocked(BlockerKind.OPERATOR, first_drift=("send", 1), drift_count=2),
    "held back and paused": blocked(BlockerKind.OPERATOR, hold_back=records.HoldBack(reason="no key")),
    "held back for its input": blocked(BlockerKind.ROUTE, MISFIT, MINUTE, has_unfit_input=True),
    "held back for its batch": blocked(
        BlockerKind.ROUTE,
        MISFIT,
        MINUTE,
        has_unfit_input=True,
        overlap=merged(OverlapAction.BATCH, 10, items=10, submissions=10),
    ),
    "blocked, with a worker": blocked(BlockerKind.ROUTE, workers=worker()),
    "blocked, until the next check": blocked(BlockerKind.ROUTE, blocker={"check_at": NOW}, workers=worker()),
    "a cancelled flow": facts(
        flow=record(
            records.Flow, cancelled_at=NOW - 2_000, cancellation_policy=FlowCancellationPolicy.CANCEL_ALL
        )
    ),
    "running": leased(),
    "running in a step": leased(
        lease={"running_steps": (RunningStep(name="charge", started_at=NOW - 40_000),)}
    ),
    "running as a hook": leased(hook_of=OTHER),
    "a lost worker": lapsed(workers=worker()),
    "a lost worker, and no other": lapsed(),
    "a lost worker, in its grace": lapsed(after=20 * SECOND),
    "a lost worker, again": lapsed(after=MINUTE, lost_leases=3),
    "a lost worker, in a pause": lapsed(pause_reason=""),
    "a lost worker, in a paused lane": lapsed(lane=lane()),
    "a revoked lease": leased(
        lease={"state": LeaseState.REVOKED, "revoke_reason": "it hangs"}, workers=worker()
    ),
    "on_end": asleep(MINUTE, **fixed_result()),
    "failed in on_end": ended(TerminalOutcome.FAILED, **FAILED, **fixed_result()),
    "a rollback": leased(**rollback()),
    "a rollback behind a shielded step": leased(lease={"shielded_steps": ("book",)}, **rollback()),
    "a rollback that sleeps": asleep(MINUTE, **rollback()),
    "a rollback of children": blocked(
        BlockerKind.CHILDREN,
        compensating_children=records.CompensatingChildren(execution_id=ID, bits=b"\x02"),
        **rollback(),
    ),
    "completed": ended(TerminalOutcome.SUCCESS),
    "completed, with unread signals": ended(TerminalOutcome.SUCCESS, mailbox=mailbox("payed", "packed")),
    "failed": ended(TerminalOutcome.FAILED, **FAILED),
    "failed, with a hook": ended(TerminalOutcome.FAILED, hook_ids=(OTHER,), **FAILED),
    "failed, with left steps": ended(
        TerminalOutcome.FAILED, left_steps=(LeftStep("leg/0 > book", 0, True), LeftStep("pay", 1)), **FAILED
    ),
    "failed, with many left steps": ended(
        TerminalOutcome.FAILED,
        left_steps=(LeftStep("a", 0, True), LeftStep("b", 0, True), *[LeftStep("c", 0)] * 98),
        **FAILED,
    ),
    "failed, with a background failure": ended(
        TerminalOutcome.FAILED, background_failures=(("'mail'", "OSError"),), **FAILED
    ),
    "failed too often": ended(TerminalOutcome.FAILED, replay_count=1_000, **FAILED),
    "failed in a rollback": ended(TerminalOutcome.FAILED, **FAILED, **rollback()),
    "rolled back": ended(TerminalOutcome.FAILED, **FAILED, **rollback(left=2, is_finished=True)),
    **{
        f"ended by {code}": ended(outcome, failure_reason=code)
        for outcome, code in (
            (TerminalOutcome.EXPIRED, "attempt_timeout"),
            (TerminalOutcome.EXPIRED, "execution_deadline"),
            (TerminalOutcome.FAILED, "max_reclaims_exceeded"),
            (TerminalOutcome.FAILED, "suspension_timeout:fail"),
            (TerminalOutcome.SKIPPED, "dependency_impossible"),
        )
    },
    "failed by a child": ended(TerminalOutcome.FAILED, failure_reason=BY_CHILD),
    "skipped after a failed child": ended(
        TerminalOutcome.SKIPPED,
        cause=ended(
            TerminalOutcome.FAILED, execution_id=OTHER, execution_kind="pay", failure_reason=BY_CHILD
        ).execution,
    ),
    "skipped": ended(
        TerminalOutcome.SKIPPED,
        cause=ended(TerminalOutcome.FAILED, execution_id=OTHER, execution_kind="pay", **FAILED).execution,
    ),
    **{
        f"cancelled by {source}": cancelled(source)
        for source in (
            "ana",
            "operator_override",
            "flow_cascade",
            "join_decided",
            "lease_holder",
            "overlap",
            "parent_cascade",
            "schedule",
            "system_timeout",
        )
    },
}
