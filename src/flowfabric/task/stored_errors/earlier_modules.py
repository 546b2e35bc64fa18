"""The modules under which journals of earlier releases name FlowFabric's exceptions, and today's modules.

Add a row when you move an exception that handlers can catch. The old paths cannot be imported.
"""

from typing import Final

MOVED: Final = {
    "flowfabric.branching.branches": "flowfabric.reruns.branches",
    "flowfabric.handlers.branches": "flowfabric.reruns.branches",
    "flowfabric.handlers.interrupts": "flowfabric.reruns.interrupts",
    "flowfabric.interrupts": "flowfabric.reruns.interrupts",
    "flowfabric.outcomes": "flowfabric.handlers.exceptions",
    "flowfabric.task.children": "flowfabric.task.calls.children",
    "flowfabric.task.journal.exceptions": "flowfabric.task.stored_errors.exceptions",
    "flowfabric.task.signals": "flowfabric.task.journal.signals",
}
