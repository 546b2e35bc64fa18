"""The worker, which claims executions, runs their handlers, renews their leases, and drains on shutdown."""

from flowfabric.worker.shutdown import stopped_by_signals
from flowfabric.worker.worker import Worker, WorkerOptions

__all__ = ["Worker", "WorkerOptions", "stopped_by_signals"]
