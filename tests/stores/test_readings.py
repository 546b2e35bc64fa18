"""The gauges of a store, read from every store there is."""

from types import SimpleNamespace
from typing import Any

from flowfabric.contracts import BlockingReason
from flowfabric.core import indexes
from flowfabric.core.indexes import index_scope
from flowfabric.core.records import Blocker
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.engine.duties.table import DUTIES
from flowfabric.observability.gauges import GAUGES, read_store
from flowfabric.observability.metrics import Names
from tests.stores.builders import commit, counter, create, creation, event, execution, execution_id


async def test_every_store_tells_its_gauges(store: Any) -> None:
    now = await store.now()
    delay = Blocker(kind=BlockerKind.TIME, reason=BlockingReason.WAITING_FOR_DELAY, until_ms=now - 5_000)
    await create(store, execution(8, blockers=(delay,)))
    for number, (namespace, lane) in enumerate([("a", "x"), ("b", "x"), ("b", "y")]):
        await create(store, execution(number, namespace=namespace, lane_id=lane))
    rows = [
        (indexes.SUSPENDED, index_scope("a", "x"), 1, execution_id(7)),
        (indexes.DUE_WORKER, "", now + 60_000, "a/live"),
        (indexes.DUE_WORKER, "", now - 60_000, "a/silent"),
    ]
    await store.commit(creation(counter()))
    for row in rows:
        await store.commit(commit(rows_added=[row], events=[event()]))
    engine: Any = SimpleNamespace(store=store, waiting=3)
    samples = await read_store(engine, DUTIES, Names())
    found = {(sample.gauge, *sample.labels.values()): sample.value for sample in samples}
    assert (found["ff_queue_depth", "x"], found["ff_queue_depth", "y"]) == (2, 1)
    assert (found["ff_queue_unserved", "x"], found["ff_queue_unserved", "y"]) == (2, 1)
    assert found["ff_executions", "x", "suspended"] == 1
    assert (found["ff_workers", "live"], found["ff_workers", "silent"]) == (1, 1)
    assert found["ff_scanner_lag_seconds", "delayed_promoter"] >= 5
    assert found["ff_scanner_lag_seconds", "lease_expiry"] == 0
    assert found["ff_event_log_length",] == len(rows)
    assert found["ff_commands_waiting",] == 3
    assert {name for name, *_ in found} == set(GAUGES)
