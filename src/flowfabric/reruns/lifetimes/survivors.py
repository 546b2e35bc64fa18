"""The asyncio tasks that have outlived their handler's wait, and the warning if a re-run repeats one."""

import logging
from typing import Any, Final
from weakref import WeakValueDictionary
lazy import asyncio

from flowfabric.core.journal.contract import Rule
from flowfabric.util.user_warnings import origin, warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

_survivors: Final[WeakValueDictionary[tuple[str, str], asyncio.Task[Any]]] = WeakValueDictionary()
"""The tasks by their execution's id and their branch's path, which is the same in a re-run."""


def note_survivor(path: str, task: asyncio.Task[Any]) -> None:
    """Remember a task that is not cancelled with its interrupted handler."""
    if current := origin.get():
        _survivors[current[2], path] = task


def warn_of_predecessor(path: str, function: str) -> None:
    """Warn if the task that an earlier run has started at a new branch's path is still running."""
    if not (_survivors and (current := origin.get())):
        return
    _, handler, execution_id = current
    earlier = _survivors.pop((execution_id, path), None)
    if earlier is not None and not (earlier.done() or earlier.cancelling()):
        warn(
            log,
            Code.TASK_DUPLICATED,
            f"a re-run of the handler {handler!r} starts the task {function} again, while the one from "
            "before its wait is still running",
            Rule.TASKS.advice("Start it in a TaskGroup, or cancel it in a finally block"),
        )
