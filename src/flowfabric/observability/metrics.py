"""Prometheus metrics for the commands, commits, duty sweeps and HTTP requests of one process.

``Metrics`` provides a layer for the engine's entry point, and is also an engine observer::

    metrics = Metrics()
    engine = Engine(store, layers=[metrics.layer], observer=metrics)

- No label identifies an execution, a flow or a person. User-defined label values (lanes, kinds,
  dimensions) are limited to ``NAMES_MAX`` distinct values; later values are counted together as ``OTHER``.
- Recording a metric never blocks and never fails a command.
"""

import re
import time
from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import cache
from typing import Any, Final, NamedTuple, TypeGuard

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
from flowfabric.contracts.base import Command
from flowfabric.contracts.budgets import (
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
from flowfabric.contracts.journal import RecordSleepArgs, RecordStepArgs
from flowfabric.contracts.leases import ClaimBatchArgs, ClaimedWork, RenewLeaseArgs
from flowfabric.contracts.quotas import (
    AdmissionConcurrencyExceeded,
    AdmissionRateExceeded,
    CheckAdmissionArgs,
)
from flowfabric.core.journal.roles import Role
from flowfabric.engine.layers import EntryPoint, Metered
from flowfabric.util.user_warnings import LoggedWarning, listeners
lazy from flowfabric.stores.base import Durability

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
OTHER: Final = "OTHER"
"""The label value that replaces lane, kind and dimension names once a hundred distinct names have been seen.

It is also the label value for unknown HTTP methods.
"""
UNKNOWN: Final = "unknown"
"""The label value for an unknown lane, and for a request path that matches no route.

The lane of an attempt is unknown if the attempt was not claimed in this process.
"""
NAMES_MAX: Final = 100
CLAIMS_MAX: Final = 65_536
"""The maximum number of claims that are remembered until their attempts end.

When the limit is reached, the oldest claims are forgotten.
"""
VERBS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
DURABILITY_LEVELS: Final = {"D0": 0, "D1": 1, "D2": 2, "D3": 3}

QUICK_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
LASTING_S: Final = (0.01, 0.05, 0.1, 0.5, 1, 5, 15, 60, 300, 900, 3_600, 14_400, 86_400, 604_800)
SIZES: Final = (1, 2, 4, 8, 16, 32, 64, 128, 256)
EVENTS: Final = (0, 1, 10, 100, 1_000, 10_000, 100_000)

_METRICS: Final = {
    "ff_operation_total{operation,outcome}": "Commands executed, by outcome: ok, or the error code.",
    "ff_error_total{kind}": "Commands that were refused or failed, by error code.",
    "ff_operation_duration_seconds{operation}": "Duration of commands.",
    "ff_budget_hit_total{dimension}": "Usage reports that exceeded a budget's soft or hard limit.",
    "ff_quota_hit_total{reason}": "Claims that a quota policy refused, by reason: rate or concurrency.",
    "ff_edge_group_policy_total{policy}": "Join policies set on flow members: all_of, any_of or quorum.",
    "ff_claim_from_grant_duration_seconds{lane}": "Duration of claim requests, observed once for each "
    "run claimed.",
    "ff_lease_renewal_total{outcome}": "Lease renewals, by outcome: ok or error.",
    "ff_attempt_outcome_total{lane,outcome}": "Finished attempts, by outcome: ok, error, timeout, cancelled, "
    "or retry if another attempt follows.",
    "ff_claim_to_complete_seconds{lane}": "Time from claiming a run to completing it.",
    "ff_submit_to_complete_seconds{lane}": "Time from submission to completion, for runs whose id "
    "contains the submission time.",
    "ff_execution_ended_total{kind,outcome}": "Runs that this process ended in the store, by outcome: "
    "completed, failed, expired, cancelled, skipped, or expected_error for a Celery task's throws.",
    "ff_execution_waiting_seconds{kind}": "Time from becoming due to the first claim, observed when the "
    "run ends.",
    "ff_execution_running_seconds{kind}": "Time under a lease over all attempts, observed when the run ends.",
    "ff_step_failures_total{kind}": "Failed tries of steps and compensations, last ones included, and "
    "attempts that a handler has failed outside its steps.",
    "ff_drift_total{kind}": "Recorded calls to which unchanged code has given other arguments.",
    "ff_warning_total{code}": "Warnings about code or configuration, with the repeats that are not logged.",
    "ff_worker_at_capacity_total": "Claims that filled the worker's last free slot or process.",
    "ff_commit_total{outcome}": "Commits, by outcome: committed or conflict.",
    "ff_commit_duration_seconds": "Duration of commits.",
    "ff_commit_batch_size": "Number of commands per commit.",
    "ff_event_log_lag_events": "Number of events by which readers trail the end of the event log.",
    "ff_scanner_cycle_total{scanner}": "Sweeps run by each background duty.",
    "ff_scanner_cycle_duration_seconds{scanner}": "Duration of the sweeps of each background duty.",
    "ff_scanner_entries_total{scanner}": "Due entries found by each background duty.",
    "ff_scanner_failure_total{scanner}": "Failed sweeps of each background duty.",
    "ff_wait_repairs_total": "Lost wake-ups of waiting runs that were sent again.",
    "ff_store_durability_level{store}": "The worst failure that an acknowledged commit survives: 0 none, "
    "1 a killed process, 2 power loss, 3 loss of the host.",
    "ff_http_requests_total{method,path,status}": "HTTP requests, by method, route template and status.",
    "ff_http_request_duration_seconds{method,path,status}": "Duration of HTTP requests.",
    "ff_http_requests_waiting": "Long-poll requests currently waiting: claims, tails and change polls.",
    "ff_shutdown_timeout_total": "Server shutdowns that cut off requests which did not finish in time.",
}
"""The help text of each metric.

A metric is a counter if its name ends in ``_total``, a histogram if its name ends in a suffix listed in
``_BUCKETS``, and a gauge otherwise.
"""
_BUCKETS: Final = {
    "_duration_seconds": QUICK_S,
    "_complete_seconds": LASTING_S,
    "_waiting_seconds": LASTING_S,
    "_running_seconds": LASTING_S,
    "_size": SIZES,
    "_events": EVENTS,
}
"""The buckets of histograms, by the suffix of the metric's name."""


class Claim(NamedTuple):
    """The details of a claim that are kept until its attempt ends."""

    lane: str
    claimed_at: float
    """The time of the claim, on this process's monotonic clock."""
    waited_s: float | None
    """The number of seconds from submission to claim, or None if the execution id has no creation time."""
    kind: str = UNKNOWN


class Definition(NamedTuple):
    """The description of a metric, for the reference page and for dashboards."""

    name: str
    """The metric's name as scraped.

    A histogram's series add the suffixes ``_bucket``, ``_sum`` and ``_count``.
    """
    kind: str
    labels: tuple[str, ...]
    meaning: str


class Names:
    """A limit on label cardinality.

    The first ``NAMES_MAX`` names are kept, and later names become ``OTHER``.
    """

    def __init__(self, most: int = NAMES_MAX) -> None:
        self._most = most
        self._known: set[str] = set()

    @property
    def known(self) -> frozenset[str]:
        """The names that have their own label value."""
        return frozenset(self._known)

    def of(self, name: str) -> str:
        """Return the label value for a name: the name itself, or ``OTHER`` once the cap is reached."""
        if name not in self._known:
            if len(self._known) >= self._most:
                return OTHER
            self._known.add(name)
        return name


class Measured(Metered):
    """The engine layer that records metrics for commands and their results."""

    def __init__(self, inner: EntryPoint, metrics: Metrics) -> None:
        super().__init__(inner, metrics)
        self._metrics = metrics

    def report(self, command: Command[Any], answer: object, elapsed_s: float) -> None:
        """Record the metrics of one command."""
        super().report(command, answer, elapsed_s)
        self._metrics.answered(command, answer, elapsed_s)


class Metrics:
    """The Prometheus metrics of one process.

    Args:
        registry: the Prometheus registry to use. Defaults to a new, private registry.
        clock: a monotonic clock, in seconds.
    """

    def __init__(
        self, registry: CollectorRegistry | None = None, *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.registry = CollectorRegistry() if registry is None else registry
        self.definitions: list[Definition] = []
        self._clock = clock
        self._lanes = Names()
        self._kinds = Names()
        self._expected: frozenset[str] = frozenset()
        """The kinds that ``expect_kinds`` got last, which a worker repeats with every claim."""
        self._dimensions = Names()
        self._claims: OrderedDict[str, Claim] = OrderedDict()
        families: dict[str, Any] = {}
        for signature, meaning in _METRICS.items():
            name, *labels = re.findall(r"\w+", signature)
            options: Any = next(({"buckets": _BUCKETS[end]} for end in _BUCKETS if name.endswith(end)), {})
            kind = Histogram if options else Counter if name.endswith("_total") else Gauge
            families[name] = kind(name, meaning, labels, registry=self.registry, **options)
            self.definitions.append(Definition(name, kind.__name__.lower(), tuple(labels), meaning))

        # Cache the labelled series, because looking one up takes longer than updating it.
        @cache
        def series(name: str, *labels: object) -> Any:
            return families[name].labels(*labels) if labels else families[name]

        self._series = series
        listeners.add(self)

    def layer(self, inner: EntryPoint) -> EntryPoint:
        """Wrap an engine entry point so that its commands are measured."""
        return Measured(inner, self)

    def observe_process(self) -> None:
        """Also export process metrics: memory, CPU time, open files and garbage collection."""
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self.registry)

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text format 0.0.4."""
        return generate_latest(self.registry)

    def warned(self, warning: LoggedWarning, *, is_new: bool) -> None:
        """Count a warning, whether or not it is logged."""
        self._series("ff_warning_total", warning.code).inc()

    # Commands

    def record_call(self, method: str, elapsed_s: float, outcome: str) -> None:
        """Record the duration and outcome of one command."""
        self._series("ff_operation_total", method, outcome).inc()
        self._series("ff_operation_duration_seconds", method).observe(elapsed_s)
        if outcome != "ok":
            self._series("ff_error_total", outcome).inc()

    def answered(self, command: Command[Any], answer: Any, elapsed_s: float) -> None:
        """Update the metrics of leases, attempts, quotas, budgets and flows from a command's result."""
        if _is_failed_try(command) and not isinstance(answer, BaseException):
            self._count_for_kind("ff_step_failures_total", command.execution_id)
        match command, answer:
            case RenewLeaseArgs(), _:
                outcome = "error" if isinstance(answer, BaseException) else "ok"
                self._series("ff_lease_renewal_total", outcome).inc()
            case CheckAdmissionArgs(), AdmissionRateExceeded() | errors.RateLimitExceeded():
                self._series("ff_quota_hit_total", "rate").inc()
            case CheckAdmissionArgs(), AdmissionConcurrencyExceeded() | errors.ConcurrencyLimitExceeded():
                self._series("ff_quota_hit_total", "concurrency").inc()
            case ReportUsageArgs(), UsageSoftBreach() | UsageHardBreach():
                self._series("ff_budget_hit_total", self._dimensions.of(answer.dimension)).inc()
            case _, BaseException():
                pass
            case RecordStepArgs(drifted_calls=calls), _:
                if calls:
                    self._count_for_kind("ff_drift_total", command.execution_id, len(calls))
            case SetEdgeGroupPolicyArgs(policy=policy), _:
                self._series("ff_edge_group_policy_total", policy.__struct_config__.tag).inc()
            case AddEdgesArgs(groups=groups) | SubmitFlowArgs(groups=groups), _:
                for group in groups:
                    self._series("ff_edge_group_policy_total", group.policy.__struct_config__.tag).inc()
            case _:
                self._count_attempts(command, answer, elapsed_s)

    def _count_for_kind(self, name: str, execution_id: str, amount: int = 1) -> None:
        claim = self._claims.get(execution_id)
        self._series(name, UNKNOWN if claim is None else self._kinds.of(claim.kind)).inc(amount)

    def _count_attempts(self, command: Command[Any], answer: Any, elapsed_s: float) -> None:
        match command:
            case ClaimBatchArgs():
                if command.kinds != self._expected:
                    self.expect_kinds(command.kinds)
                for work in answer.claims:
                    lane = self._lanes.of(work.lane_id)
                    self._series("ff_claim_from_grant_duration_seconds", lane).observe(elapsed_s)
                    self._claims[work.execution_id] = Claim(
                        lane, self._clock(), _waited_s(work), work.execution_kind
                    )
                    if len(self._claims) > CLAIMS_MAX:
                        self._claims.popitem(last=False)
            case CompleteExecutionArgs(next_round=None):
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

    # Events reported by the engine

    def committed(self, commands: int, elapsed_s: float) -> None:
        """Record a successful commit."""
        self._series("ff_commit_total", "committed").inc()
        self._series("ff_commit_duration_seconds").observe(elapsed_s)
        self._series("ff_commit_batch_size").observe(commands)

    def conflicted(self, commands: int, elapsed_s: float) -> None:
        """Record a commit that was rejected because of a version conflict."""
        self._series("ff_commit_total", "conflict").inc()
        self._series("ff_commit_duration_seconds").observe(elapsed_s)

    def execution_ended(self, kind: str, outcome: str, durations_ms: tuple[int, int] | None) -> None:
        """Record the end of an execution, with its waiting and running time if it was ever claimed."""
        kind = self._label_of_kind(kind)
        self._series("ff_execution_ended_total", kind, outcome).inc()
        if durations_ms is not None:
            self._series("ff_execution_waiting_seconds", kind).observe(durations_ms[0] / 1_000)
            self._series("ff_execution_running_seconds", kind).observe(durations_ms[1] / 1_000)

    def expect_kinds(self, kinds: Collection[str]) -> None:
        """Export the counters of these kinds before their first execution ends."""
        self._expected = frozenset(kinds)
        # A worker without handlers names a blank kind.
        for kind in sorted(filter(str.strip, kinds)):
            self._label_of_kind(kind)

    def _label_of_kind(self, kind: str) -> str:
        # Export these series from zero, because Prometheus sees no increase in a series' first sample.
        label = self._kinds.of(kind)
        for outcome in ("completed", "failed", "expired"):
            self._series("ff_execution_ended_total", label, outcome)
        self._series("ff_drift_total", label)
        self._series("ff_step_failures_total", label)
        return label

    def swept(self, duty: str, entries: int, elapsed_s: float) -> None:
        """Record one sweep of a background duty."""
        self._series("ff_scanner_cycle_total", duty).inc()
        self._series("ff_scanner_cycle_duration_seconds", duty).observe(elapsed_s)
        self._series("ff_scanner_entries_total", duty).inc(entries)

    def sweep_failed(self, duty: str) -> None:
        """Record a failed sweep of a background duty."""
        self._series("ff_scanner_failure_total", duty).inc()

    def wait_repaired(self) -> None:
        """Record that a lost wake-up was sent again."""
        self._series("ff_wait_repairs_total").inc()

    def tailed(self, events_behind: int) -> None:
        """Record a feed reader's lag: the number of events between its last page and the end of the log."""
        self._series("ff_event_log_lag_events").observe(events_behind)

    def attested(self, durability: Durability) -> None:
        """Record the store's durability level."""
        self._series("ff_store_durability_level", durability.store).set(
            DURABILITY_LEVELS.get(durability.level, 0)
        )

    # Events reported by the worker and the server

    def at_capacity(self) -> None:
        """Record that a claim has filled a worker's last free slot or process."""
        self._series("ff_worker_at_capacity_total").inc()

    def requested(self, method: str, path: str | None, status: int, elapsed_s: float) -> None:
        """Record an HTTP request under its route template, never under the actual path."""
        verb, template = method if method in VERBS else OTHER, path or UNKNOWN
        self._series("ff_http_requests_total", verb, template, status).inc()
        self._series("ff_http_request_duration_seconds", verb, template, status).observe(elapsed_s)

    def watch_waiting(self, count: Callable[[], int]) -> None:
        """Export the number of waiting long-poll requests, calling ``count`` at each scrape."""
        self._series("ff_http_requests_waiting").set_function(count)

    def ended_late(self) -> None:
        """Record a server shutdown that interrupted unfinished requests."""
        self._series("ff_shutdown_timeout_total").inc()


def _is_failed_try(command: Command[Any]) -> TypeGuard[RecordStepArgs | RecordSleepArgs | FailExecutionArgs]:
    """Return whether a command is the one that reports a failed try of a step or of a handler's own code."""
    if type(command) is RecordStepArgs:
        # Only the failure of a step without retries has a duration. Other tries have entries of their own.
        return command.role == Role.FAILURE and command.took_ms is not None
    if type(command) is FailExecutionArgs:
        return command.failed_step is not None or not command.failure_step
    return type(command) is RecordSleepArgs and command.failed_try is not None


def _waited_s(work: ClaimedWork) -> float | None:
    """Return the seconds from submission to claim, or None if the id contains no creation time."""
    made_at_ms = minted_at_ms(work.execution_id)
    if made_at_ms is None:
        return None
    return max(0, work.lease_expires_at - work.lease_ttl_ms - made_at_ms) / 1_000
