"""Prometheus metrics of one process: what its commands, commits, sweeps and requests came to.

``Metrics`` is a layer for the entry point and an observer for the engine::

    metrics = Metrics()
    engine = Engine(store, layers=[metrics.layer], observer=metrics)

The rules this module keeps:

- Nothing names an execution, a flow or a person. What users name (lanes, dimensions) is cut off
  after ``NAMES_MAX`` different ones; later ones are counted together, as ``OTHER``.
- Counting never waits and never fails a command.
"""

from __future__ import annotations

import re
import time
from collections import OrderedDict
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    GCCollector,
    Histogram,
    PlatformCollector,
    ProcessCollector,
    generate_latest,
)

from flowfabric import errors
from flowfabric.contracts.budgets import (
    RecordSpendArgs,
    ReportUsageArgs,
    UsageHardBreach,
    UsageSoftBreach,
)
from flowfabric.contracts.executions import (
    CancelExecutionArgs,
    CompleteExecutionArgs,
    ExecutionExpired,
    ExpireExecutionArgs,
    FailExecutionArgs,
    RetryScheduled,
)
from flowfabric.contracts.flows import AddEdgesArgs, SetEdgeGroupPolicyArgs, SubmitFlowArgs
from flowfabric.contracts.ids import minted_at_ms
from flowfabric.contracts.leases import ClaimBatchArgs, RenewLeaseArgs
from flowfabric.contracts.quotas import (
    AdmissionConcurrencyExceeded,
    AdmissionRateExceeded,
    CheckAdmissionArgs,
)
from flowfabric.engine.layers import Metered

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.engine.layers import EntryPoint
    from flowfabric.stores.base import Durability

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
OTHER: Final = "OTHER"
"""What is counted together: lanes beyond the first hundred, verbs that nobody knows."""
UNKNOWN: Final = "unknown"
"""A lane that this process was not told of, a path that no route has."""
NAMES_MAX: Final = 100
CLAIMS_MAX: Final = 65_536
"""How many claims are remembered until they end; of more, the oldest are forgotten."""
VERBS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
DURABILITY_LEVELS: Final = {"D0": 0, "D1": 1, "D2": 2, "D3": 3}

QUICK_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
LASTING_S: Final = (0.01, 0.05, 0.1, 0.5, 1, 5, 15, 60, 300, 900, 3_600, 14_400, 86_400, 604_800)
SIZES: Final = (1, 2, 4, 8, 16, 32, 64, 128, 256)
EVENTS: Final = (0, 1, 10, 100, 1_000, 10_000, 100_000)

_METRICS: Final = {
    "ff_operation_total{operation,outcome}": "Commands, by what came of them: ok, or the code of the error.",
    "ff_error_total{kind}": "Commands that were refused or failed, by the code of the error.",
    "ff_operation_duration_seconds{operation}": "How long commands took.",
    "ff_budget_hit_total{dimension}": "Reports of usage that passed a limit of a budget.",
    "ff_quota_hit_total{reason}": "Claims that a quota policy did not admit: rate or concurrency.",
    "ff_edge_group_policy_total{policy}": "Joins that were given a policy: all_of, any_of or quorum.",
    "ff_claim_from_grant_duration_seconds{lane}": "How long the request took that claimed an execution, once "
    "for each execution.",
    "ff_lease_renewal_total{outcome}": "Renewals of leases: ok or error.",
    "ff_attempt_outcome_total{lane,outcome}": "Ends of attempts: ok, error, timeout, cancelled, or retry "
    "where another attempt follows.",
    "ff_claim_to_complete_seconds{lane}": "From the claim to the end of the attempt.",
    "ff_submit_to_complete_seconds{lane}": "From the submission to the completion, of executions whose id "
    "tells when they were submitted.",
    "ff_worker_at_capacity_total": "Times the worker had no free slot left after it had claimed.",
    "ff_commit_total{outcome}": "Commits, by what came of them: committed or conflict.",
    "ff_commit_duration_seconds": "How long commits took.",
    "ff_commit_batch_size": "How many commands a commit carried.",
    "ff_event_log_lag_events": "How far readers of the log of events were behind its end.",
    "ff_scanner_cycle_total{scanner}": "Sweeps of the background duties.",
    "ff_scanner_cycle_duration_seconds{scanner}": "How long sweeps took.",
    "ff_scanner_entries_total{scanner}": "What sweeps found to be due.",
    "ff_scanner_failure_total{scanner}": "Sweeps that failed.",
    "ff_store_durability_level{store}": "What an acknowledged commit survives: 0 nothing, 1 a killed "
    "process, 2 power loss, 3 the loss of the host.",
    "ff_http_requests_total{method,path,status}": "Requests, by the template of their path.",
    "ff_http_request_duration_seconds{method,path,status}": "How long requests took.",
    "ff_http_requests_waiting": "Requests that wait for something to happen: claims, tails, changes.",
    "ff_shutdown_timeout_total": "Ends of the server at which requests were cut off, because they took too "
    "long.",
}
"""What each metric means. Counters end in ``_total``, histograms have buckets, and the rest are gauges."""
_BUCKETS: Final = {
    "_duration_seconds": QUICK_S,
    "_complete_seconds": LASTING_S,
    "_size": SIZES,
    "_events": EVENTS,
}
"""The buckets of histograms, by the ends of their names."""


class Claim(NamedTuple):
    """What is remembered of a claim until its attempt ends."""

    lane: str
    claimed_at: float
    """On this process's own clock."""
    waited_s: float | None
    """From the submission to the claim, if the id of the execution tells when it was made."""


class Definition(NamedTuple):
    """What a metric is, for the reference page and for whoever draws it."""

    name: str
    """As it is scraped; a histogram also has ``_bucket``, ``_sum`` and ``_count`` behind it."""
    kind: str
    labels: tuple[str, ...]
    meaning: str


class Names:
    """Lets the first ``NAMES_MAX`` names through, and calls all others ``OTHER``."""

    def __init__(self, most: int = NAMES_MAX) -> None:
        self._most = most
        self._known: set[str] = set()

    @property
    def known(self) -> frozenset[str]:
        """The names that were let through."""
        return frozenset(self._known)

    def of(self, name: str) -> str:
        """The name to count under."""
        if name not in self._known:
            if len(self._known) >= self._most:
                return OTHER
            self._known.add(name)
        return name


class Measured(Metered):
    """The layer that counts commands and what their answers mean."""

    def __init__(self, inner: EntryPoint, metrics: Metrics) -> None:
        super().__init__(inner, metrics)
        self._metrics = metrics

    def report(self, command: Command[Any], answer: object, elapsed_s: float) -> None:
        """Count one command."""
        super().report(command, answer, elapsed_s)
        self._metrics.answered(command, answer, elapsed_s)


class Metrics:
    """The metrics of one process.

    Args:
        registry: where they are registered; one of their own when absent.
        clock: seconds that only go forward.
    """

    def __init__(
        self, registry: CollectorRegistry | None = None, *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.registry = CollectorRegistry() if registry is None else registry
        self.definitions: list[Definition] = []
        self._clock = clock
        self._lanes = Names()
        self._dimensions = Names()
        self._claims: OrderedDict[str, Claim] = OrderedDict()
        families: dict[str, Any] = {}
        for signature, meaning in _METRICS.items():
            name, *labels = re.findall(r"\w+", signature)
            options: Any = next(({"buckets": _BUCKETS[end]} for end in _BUCKETS if name.endswith(end)), {})
            kind = Histogram if options else Counter if name.endswith("_total") else Gauge
            families[name] = kind(name, meaning, labels, registry=self.registry, **options)
            self.definitions.append(Definition(name, kind.__name__.lower(), tuple(labels), meaning))

        @cache  # to look a series up takes longer than to count
        def series(name: str, *labels: object) -> Any:
            return families[name].labels(*labels) if labels else families[name]

        self._series = series

    def layer(self, inner: EntryPoint) -> EntryPoint:
        """Wrap an entry point so that what passes it is counted."""
        return Measured(inner, self)

    def observe_process(self) -> None:
        """Also tell of the process itself: memory, processor time, open files, garbage collection."""
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self.registry)

    def render(self) -> bytes:
        """Everything, in the text format 0.0.4."""
        return generate_latest(self.registry)

    # Commands

    def record_call(self, method: str, elapsed_s: float, outcome: str) -> None:
        """One command was answered."""
        self._series("ff_operation_total", method, outcome).inc()
        self._series("ff_operation_duration_seconds", method).observe(elapsed_s)
        if outcome != "ok":
            self._series("ff_error_total", outcome).inc()

    def answered(self, command: Command[Any], answer: Any, elapsed_s: float) -> None:
        """Count what the answer to a command means for attempts, budgets and flows."""
        match command, answer:
            case RenewLeaseArgs(), _:
                outcome = "error" if isinstance(answer, BaseException) else "ok"
                self._series("ff_lease_renewal_total", outcome).inc()
            case CheckAdmissionArgs(), AdmissionRateExceeded() | errors.RateLimitExceeded():
                self._series("ff_quota_hit_total", "rate").inc()
            case CheckAdmissionArgs(), AdmissionConcurrencyExceeded() | errors.ConcurrencyLimitExceeded():
                self._series("ff_quota_hit_total", "concurrency").inc()
            case ReportUsageArgs() | RecordSpendArgs(), UsageSoftBreach() | UsageHardBreach():
                self._series("ff_budget_hit_total", self._dimensions.of(answer.dimension)).inc()
            case _, BaseException():
                pass
            case SetEdgeGroupPolicyArgs(policy=policy), _:
                self._series("ff_edge_group_policy_total", policy.__struct_config__.tag).inc()
            case AddEdgesArgs(groups=groups) | SubmitFlowArgs(groups=groups), _:
                for group in groups:
                    self._series("ff_edge_group_policy_total", group.policy.__struct_config__.tag).inc()
            case _:
                self._count_attempts(command, answer, elapsed_s)

    def _count_attempts(self, command: Command[Any], answer: Any, elapsed_s: float) -> None:
        match command:
            case ClaimBatchArgs():
                for work in answer.claims:
                    lane = self._lanes.of(work.lane_id)
                    self._series("ff_claim_from_grant_duration_seconds", lane).observe(elapsed_s)
                    self._claims[work.execution_id] = Claim(lane, self._clock(), _waited_s(work))
                    if len(self._claims) > CLAIMS_MAX:
                        self._claims.popitem(last=False)
            case CompleteExecutionArgs():
                if claim := self._ended(command.execution_id, "ok"):
                    running_s = self._clock() - claim.claimed_at
                    self._series("ff_claim_to_complete_seconds", claim.lane).observe(running_s)
                    if claim.waited_s is not None:
                        self._series("ff_submit_to_complete_seconds", claim.lane).observe(
                            claim.waited_s + running_s
                        )
            case FailExecutionArgs():
                self._ended(command.execution_id, "retry" if isinstance(answer, RetryScheduled) else "error")
            case ExpireExecutionArgs() if isinstance(answer, (ExecutionExpired, RetryScheduled)):
                self._ended(command.execution_id, "timeout")
            case CancelExecutionArgs():
                self._ended(command.execution_id, "cancelled")

    def _ended(self, execution_id: str, outcome: str) -> Claim | None:
        claim = self._claims.pop(execution_id, None)
        self._series("ff_attempt_outcome_total", UNKNOWN if claim is None else claim.lane, outcome).inc()
        return claim

    # The engine

    def committed(self, commands: int, elapsed_s: float) -> None:
        """Count a commit."""
        self._series("ff_commit_total", "committed").inc()
        self._series("ff_commit_duration_seconds").observe(elapsed_s)
        self._series("ff_commit_batch_size").observe(commands)

    def conflicted(self, commands: int, elapsed_s: float) -> None:
        """Count a commit that changed nothing."""
        self._series("ff_commit_total", "conflict").inc()
        self._series("ff_commit_duration_seconds").observe(elapsed_s)

    def swept(self, duty: str, entries: int, elapsed_s: float) -> None:
        """Count a sweep."""
        self._series("ff_scanner_cycle_total", duty).inc()
        self._series("ff_scanner_cycle_duration_seconds", duty).observe(elapsed_s)
        self._series("ff_scanner_entries_total", duty).inc(entries)

    def sweep_failed(self, duty: str) -> None:
        """Count a sweep that failed."""
        self._series("ff_scanner_failure_total", duty).inc()

    def tailed(self, events_behind: int) -> None:
        """Count a page of the log of events by how far behind its end is."""
        self._series("ff_event_log_lag_events").observe(events_behind)

    def attested(self, durability: Durability) -> None:
        """Keep what the store's commits survive."""
        self._series("ff_store_durability_level", durability.store).set(
            DURABILITY_LEVELS.get(durability.level, 0)
        )

    # The worker and the server

    def at_capacity(self) -> None:
        """Count that a worker has no free slot left."""
        self._series("ff_worker_at_capacity_total").inc()

    def requested(self, method: str, path: str | None, status: int, elapsed_s: float) -> None:
        """Count an HTTP request by the template of its path, never by the path itself."""
        verb, template = method if method in VERBS else OTHER, path or UNKNOWN
        self._series("ff_http_requests_total", verb, template, status).inc()
        self._series("ff_http_request_duration_seconds", verb, template, status).observe(elapsed_s)

    def watch_waiting(self, count: Callable[[], int]) -> None:
        """Tell how many requests wait, by asking this."""
        self._series("ff_http_requests_waiting").set_function(count)

    def ended_late(self) -> None:
        """Count that requests were cut off when the server ended."""
        self._series("ff_shutdown_timeout_total").inc()


def _waited_s(work: ClaimedWork) -> float | None:
    """Seconds from the submission to the claim, if the id tells when it was made."""
    made_at_ms = minted_at_ms(work.execution_id)
    if made_at_ms is None:
        return None
    return max(0, work.lease_expires_at - work.lease_ttl_ms - made_at_ms) / 1_000
