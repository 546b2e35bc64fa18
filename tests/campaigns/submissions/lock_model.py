"""A model of the submissions under one lock. It knows no interface, list or transaction."""

from dataclasses import dataclass, field

WAIT_MS, AT_MOST_MS, WITHIN_MS, SIZE = 5_300, 8_300, 4_600, 3
"""Submissions come just after whole seconds, so none coincides with the end of these periods."""


@dataclass(eq=False)
class Run:
    kind: str
    overlap: str
    items: list
    created_at: int
    due_at: int
    behind: int = 0
    places: int = 1
    tenant: str | None = None


@dataclass
class LockModel:
    now: int = 0
    open: list = field(default_factory=list)
    """The open runs, in the order of their creation."""
    queue: list = field(default_factory=list)
    """The runs that are due, including the holders."""

    @property
    def holders(self):
        """The longest beginning of the queue whose length each of its runs allows."""
        beginnings = (self.queue[:length] for length in range(len(self.queue) + 1))
        return max((runs for runs in beginnings if all(len(runs) <= run.places for run in runs)), key=len)

    def submit(self, kind, overlap, item, places, tenant):
        """Return the runs of which the submitter gets one. It never gets or cancels another tenant's."""
        same = [run for run in self.open if run.kind == kind]
        own = [run for run in same if run.tenant == tenant]
        if overlap == "skip" and own:
            return own
        if overlap == "cancel":
            self.end(own)
        unbegun = [run for run in same if run in self.open and run not in self.holders]
        batches = [run for run in unbegun if run in own and run.overlap == "batch" and len(run.items) < SIZE]
        ordered = [run for run in unbegun if run.overlap in ("debounce", "queue")]
        if overlap == "batch" and batches:
            run = batches[-1]
            run.items.append(item)
            run.due_at = min(run.due_at, self.now) if len(run.items) == SIZE else run.due_at
        elif overlap == "debounce" and ordered and ordered[-1].overlap == "debounce" and ordered[-1] in own:
            run = ordered[-1]
            run.items = [item]
            run.due_at = max(run.behind, min(self.now + WAIT_MS, run.created_at + AT_MOST_MS))
        else:
            behind = ordered[-1].due_at if ordered and overlap in ("debounce", "queue") else 0
            due_at = max(behind, self.now + {"debounce": WAIT_MS, "batch": WITHIN_MS}.get(overlap, 0))
            self.open.append(run := Run(kind, overlap, [item], self.now, due_at, behind, places, tenant))
        self.advance(0)
        return [run]

    def advance(self, span_ms):
        self.now += span_ms
        due = sorted((run for run in self.open if run.due_at <= self.now), key=lambda run: run.due_at)
        self.queue = [run for run in dict.fromkeys(self.queue + due) if run in due]

    def end(self, runs):
        self.open = [run for run in self.open if run not in runs]
        self.advance(0)
