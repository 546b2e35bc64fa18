"""Helpers for the tests of handlers that run again."""

from flowfabric import FlowFabric
from flowfabric.contracts import ExplainExecutionArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.core.journal.order import decode_splice
from flowfabric.core.journal.roles import is_order_name

HOUR = 3_600


def app_of(function, **options):
    """An app with one handler of the kind ``order``. Each is another release to a simulation."""
    app = FlowFabric()
    app.handler(name="order", **options)(function)
    return app


async def begin(sim, app, value=None):
    await sim.deploy(app)
    run = await app.submit("order", value)
    await sim.settle()
    return run


async def why(sim, run):
    return (await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence


async def entries_of(sim, run, *, with_order=False):
    read = ReadJournalArgs(execution_id=run.execution_id, with_order=with_order)
    return (await sim.engine.execute(read)).entries


async def splices_of(sim, run):
    entries = await entries_of(sim, run, with_order=True)
    return [decode_splice(entry.value) for entry in entries if is_order_name(entry.name) and entry.value]
