"""FlowFabric: durable execution for Python.

Long-running, interruptible work that survives crashes, waits for people, streams what it does,
and never does the same thing twice by accident.

What is offered here is loaded when it is asked for first, so that the command line answers quickly.
"""

from typing import TYPE_CHECKING, Final

from flowfabric.loading import load_name

if TYPE_CHECKING:
    from flowfabric.app import FlowFabric
    from flowfabric.approvals import Answer, Approval, ApprovalRequest, Decision, OpenApproval
    from flowfabric.contracts.policy import ExponentialBackoff, FixedBackoff
    from flowfabric.declarations import Declaration
    from flowfabric.dependencies import Depends
    from flowfabric.errors import FlowFabricError, RunCancelled, RunExpired, RunFailed, RunSkipped
    from flowfabric.flows import Flow, FlowRun, Member, all_of, any_of, quorum
    from flowfabric.following import Update
    from flowfabric.outcomes import Fatal, Retry
    from flowfabric.run import Run
    from flowfabric.runs import Runs
    from flowfabric.schedules import Schedule
    from flowfabric.task import PublishedWaitpoint, ReceivedSignal, SignalTimeout, SyncTask, Task
    from flowfabric.timing import Cron, Every

__all__ = [
    "Answer",
    "Approval",
    "ApprovalRequest",
    "Cron",
    "Decision",
    "Declaration",
    "Depends",
    "Every",
    "ExponentialBackoff",
    "Fatal",
    "FixedBackoff",
    "Flow",
    "FlowFabric",
    "FlowFabricError",
    "FlowRun",
    "Member",
    "OpenApproval",
    "PublishedWaitpoint",
    "ReceivedSignal",
    "Retry",
    "Run",
    "RunCancelled",
    "RunExpired",
    "RunFailed",
    "RunSkipped",
    "Runs",
    "Schedule",
    "SignalTimeout",
    "SyncTask",
    "Task",
    "Update",
    "all_of",
    "any_of",
    "quorum",
]

if not TYPE_CHECKING:  # or every name would seem to be there
    _HOMES: Final = (
        "outcomes",
        "errors",
        "contracts.policy",
        "approvals",
        "following",
        "dependencies",
        "run",
        "runs",
        "flows",
        "timing",
        "schedules",
        "declarations",
        "app",
        "task",
    )

    def __getattr__(name: str) -> object:
        found = load_name(__name__, name, _HOMES if name in __all__ else ())
        globals()[name] = found
        return found

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
