"""Long polls: the commands that may wait for a change before they return.

A client sends each in its own request, so that it delays no other, and a server interrupts it at shutdown.
"""

from typing import Final

from flowfabric.contracts.events import TailEventsArgs
from flowfabric.contracts.flows import CancelFlowArgs
from flowfabric.contracts.streams import TailFramesArgs

LONG_POLLS: Final = (TailFramesArgs, TailEventsArgs, CancelFlowArgs)
