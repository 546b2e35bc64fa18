"""Commands that send signals by name and wait for them."""

from __future__ import annotations

from flowfabric.contracts.signals import (
    ObserveSignalsArgs,
    SendSignalArgs,
)
from flowfabric.contracts.suspensions import (
    ExecutionSuspended,
)
from tests.core.harness import new_id
from tests.core.waits import named, suspend


def send(book, execution_id, name="paid", **fields):
    """Send a signal by its name. Returns its effect, or the outcome."""
    args = SendSignalArgs(execution_id=execution_id, signal_id=new_id(), signal_name=name, **fields)
    outcome = book.run(args)
    return getattr(outcome, "effect", outcome)


def wait(book, execution_id, fence, name="paid", **fields):
    """Wait for a signal by name. Returns the payloads that were there already, or None."""
    outcome = suspend(book, execution_id, fence, resume_condition=named(name), **fields)
    if isinstance(outcome, ExecutionSuspended):
        return None
    page = book.run(ObserveSignalsArgs(execution_id=execution_id, fence=fence, attempt_index=0))
    return [one.payload for one in page.signals]
