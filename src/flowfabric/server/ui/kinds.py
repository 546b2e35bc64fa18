"""The page that compares each kind's failure rate and durations with those of the preceding period."""

import asyncio
from typing import Final, NamedTuple

from flowfabric.contracts.tallies import (
    OTHER_KINDS,
    KindHistory,
    KindSummary,
    ListKindsArgs,
    ReadKindHistoryArgs,
)
from flowfabric.core.indexes import CREATED, DECLARATIONS, KINDS, SEPARATOR, kind_scope
from flowfabric.core.instants import moment_of, shown_duration
from flowfabric.engine.operations.lists import load_outlines, members, namespaces_in
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.charts import Bars, Chart, Panel, outcome_panels
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context, page

PERIODS: Final = ("1h", "6h", "24h", "7d", "30d")
ROW_BARS_MAX: Final = 31
NAMES_MAX: Final = 1_000
"""The number of handlers without figures that are listed. The page says if there are more."""
NOTABLE_FACTOR: Final = 1.5
"""The growth from which a figure is marked. Durations are accurate within 25%, so less may be rounding."""
NOTABLE_MS: Final = 100
NOTABLE_RATE: Final = 0.02
HOOK_EXAMPLE: Final = """\
from flowfabric import Failure

@ff.handler(retries=5)
async def alert(failure: Failure) -> None:
    if failure.state in ("failed", "expired"):
        await notify(f"{failure.kind}: {failure.reason}")

@ff.handler(on_failure=alert)
async def send_report(day: str) -> None: ..."""
RULE_EXAMPLE: Final = """\
- alert: HandlerFailed
  expr: sum by (kind) (increase(ff_execution_ended_total{outcome=~"failed|expired"}[15m])) > 0"""


class Duration(NamedTuple):
    """A percentile of a kind's waiting or running time."""

    label: str
    current_ms: int | None
    previous_ms: int | None

    @property
    def slowdown(self) -> float:
        """The factor by which the duration has grown, or 0 if the growth is not notable."""
        if self.current_ms is None or self.previous_ms is None:
            return 0
        factor = self.current_ms / max(1, self.previous_ms)
        return factor if factor >= NOTABLE_FACTOR and self.current_ms - self.previous_ms >= NOTABLE_MS else 0


class KindRow(NamedTuple):
    """A kind's figures, with the changes that deserve attention."""

    figures: KindSummary
    durations: list[Duration]
    slowdown: float
    previous_rate: float | None
    fails_more: bool


@page("kinds", "kinds", "list_kinds", query=("since", "kind"))
async def kinds(request: PageRequest) -> Context:
    """Show the kinds that got slower first, then those that fail more often, then the rest by frequency.

    The chart is of all kinds together, or of the one in ``kind``.
    """
    since, kind = request.query("since") or "24h", request.query("kind")
    history = await request.read(convert_fields(ReadKindHistoryArgs, {"since": since, "timed_kind": kind}))
    listed = await request.read(convert_fields(ListKindsArgs, {"since": since}, strict=False))
    names = await _other_names(request, {one.kind for one in listed.kinds})
    return {
        "names": names[:NAMES_MAX],
        "has_more_names": len(names) > NAMES_MAX,
        "since": since,
        "periods": PERIODS,
        "listed": listed,
        "start": f"{moment_of(listed.since / 1_000):%Y-%m-%dT%H:%MZ}",
        "rows": sorted(map(_row, listed.kinds), key=lambda row: (-row.slowdown, not row.fails_more)),
        "chart": _chart(history, kind),
        "bars": {
            one.kind: Bars(list(one.failed), list(one.completed)).merged(ROW_BARS_MAX)
            for one in history.kinds
        },
        "other": OTHER_KINDS,
        "hook_example": HOOK_EXAMPLE,
        "rule_example": RULE_EXAMPLE,
        "live": {"tallies": 1},
    }


async def _other_names(request: PageRequest, known: set[str]) -> list[str]:
    """Return the other kinds that are published or have runs. At most one run of each kind is read."""
    engine, limit = request.engine, len(known) + NAMES_MAX + 1
    store, names = engine.store, set(known)
    for namespace in await namespaces_in(engine, DECLARATIONS, request.namespace):
        rows = await store.read_index(DECLARATIONS, namespace, limit=limit)
        names.update(member.rpartition(" ")[0] for member in members(rows))
    for namespace in await namespaces_in(engine, CREATED, request.namespace):
        if len(names) >= limit:
            break
        # A scope has only the digest of its kind, so an unknown name comes from one of its runs.
        scopes = set(await store.index_scopes(KINDS, namespace + SEPARATOR, limit=limit))
        scopes -= {kind_scope(namespace, name) for name in names}
        firsts = await asyncio.gather(*(store.read_index(KINDS, scope, limit=1) for scope in scopes))
        ids = [member for rows in firsts for member in members(rows)]
        runs = await load_outlines(engine, ids, namespace, "execution_kind")
        names.update(run.execution_kind for run in runs.values())
    return sorted(names - known)


def _chart(history: KindHistory, kind: str | None) -> Chart | None:
    charted = [one for one in history.kinds if kind in (None, one.kind)]
    if not charted:
        return None
    failed = list(map(sum, zip(*(one.failed for one in charted), strict=True)))
    completed = list(map(sum, zip(*(one.completed for one in charted), strict=True)))
    panels = outcome_panels(Bars(failed, completed))
    if kind is not None:
        running = [one or 0 for one in history.running_p95_ms]
        panels.append(Panel("Running p95", running, shown=shown_duration, is_summed=False))
    return Chart(history.intervals.since, history.intervals.interval_ms, panels)


def _row(figures: KindSummary) -> KindRow:
    before, rate = figures.previous, figures.failure_rate
    durations = [
        Duration(f"{label} {rank}", getattr(current, rank), getattr(previous, rank, None))
        for label, current, previous in (
            ("Waiting", figures.waiting_ms, before and before.waiting_ms),
            ("Running", figures.running_ms, before and before.running_ms),
        )
        for rank in ("p50", "p95")
    ]
    old_rate = before.failure_rate if before and before.completed + before.failed else None
    fails_more = old_rate is not None and rate >= max(old_rate * NOTABLE_FACTOR, old_rate + NOTABLE_RATE)
    return KindRow(figures, durations, max(one.slowdown for one in durations), old_rate, fails_more)
