"""What a handler holds: its execution, and everything it may do while it runs."""

from flowfabric.task.base import Claimed
from flowfabric.task.signals import PublishedWaitpoint, ReceivedSignal, SignalTimeout
from flowfabric.task.sync import SyncTask
from flowfabric.task.task import Task

__all__ = ["Claimed", "PublishedWaitpoint", "ReceivedSignal", "SignalTimeout", "SyncTask", "Task"]
