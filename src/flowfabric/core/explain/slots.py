"""Explanations of a queue whose workers have no free slot.

The store knows a worker's leases, and the slots that the worker reports as held by stopped runs. A handler
that has lent its slot still has a lease, so a worker may have more of these than slots.
"""

from collections import Counter, defaultdict
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.explaining import Detail
from flowfabric.core.explain.commands import worker_command
from flowfabric.core.explain.facts import Facts, Reason, counted, listing
from flowfabric.core.instants import duration_words

LONG_WAIT_MS: Final = 60_000
"""How long a run must have waited before full workers are reported."""
HANDLERS_NAMED_MAX: Final = 5
FULL_ADVICE: Final = (
    "Start more workers, or cancel the runs that hang; a blocked thread keeps its slot for five more "
    "minutes, unless you restart its worker. To prevent this, give the handler a `timeout`, or limit its "
    "slots with `per_worker`."
)
STUCK_ADVICE: Final = (
    "Start more workers, or restart these; a blocked thread keeps its slot for up to five minutes after its "
    "run has stopped. To prevent this, give blocking calls a timeout of their own."
)


def with_full_workers(reason: Reason, facts: Facts) -> Reason:
    """Add the handlers that hold the slots, if the workers are full and a run has waited long for them."""
    loads = facts.loads
    # A run at its handler's limit would wait even beside a free slot, so its wait proves nothing.
    heads = [head for head in facts.heads if not any(load.is_at_limit(head.kind) for load in loads)]
    since = min((head.since for head in heads), default=facts.now)
    if not loads or not all(load.is_full for load in loads):
        return reason
    # A short queue behind running runs is normal, but one behind stopped runs alone is not.
    if facts.now - since < LONG_WAIT_MS and any(load.stuck < load.slots for load in loads):
        return reason
    if any(load.is_at_limit(facts.execution.execution_kind) for load in loads):
        return reason
    starts: dict[str, list[int]] = defaultdict(list)
    for run in (run for load in loads for run in load.runs):
        starts[run.kind].append(run.since)
    kinds = sorted(starts, key=lambda kind: (-len(starts[kind]), kind))
    named = tuple(kinds[:HANDLERS_NAMED_MAX])
    is_all = all(len(load.runs) == load.leases for load in loads)
    phrases = [
        f"{'' if is_all else 'at least '}{counted(len(starts[kind]), 'run')} of {kind!r} "
        f"(for up to {duration_words(facts.now - min(starts[kind]))})"
        for kind in named
    ]
    if len(kinds) > len(named):
        phrases.append(f"the runs of {counted(len(kinds) - len(named), 'other handler')}")
    stuck = sum((Counter(load.worker.stuck_slots) for load in loads), Counter[str]())
    stuck_kinds = sorted(stuck)[:HANDLERS_NAMED_MAX]
    if stuck:
        handlers = listing([*map(repr, stuck_kinds)], len(stuck))
        phrases.append(f"{counted(stuck.total(), 'stopped run')} of {handlers} whose code has not returned")
    slots = sum(load.slots for load in loads)
    verb = "held" if sum(load.leases + load.stuck for load in loads) == slots else "shared"
    holders = f"The {f'{slots:,} slots are' if slots > 1 else 'only slot is'} {verb} by {listing(phrases)}."
    sentence = (
        f"{reason.sentence} Every worker that can run it is full, and the lane has had a queue for "
        f"{duration_words(facts.now - since)}. {holders}"
    )
    details: dict[str, Detail] = {
        "queued_since": since,
        "slots": slots,
        "slot_holders": named,
        "slots_sentence": holders,
        **({"stuck_slots": stuck.total()} if stuck else {}),
    }
    return replace(
        reason,
        sentence=sentence,
        advice=FULL_ADVICE if starts else STUCK_ADVICE,
        command=worker_command(facts.execution),
        details=reason.details | details,
        names=(*reason.names, *named, *stuck_kinds),
    )
