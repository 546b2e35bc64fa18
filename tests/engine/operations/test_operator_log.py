"""Reading the operator log: newest first, and with one entry for a bulk action on every store."""

import random
from contextvars import ContextVar

import pytest

from flowfabric import contracts as c
from flowfabric import errors
from flowfabric.contracts.events import FROM_START, Family, ReadOperatorLogArgs, TailEventsArgs
from flowfabric.core.events import Event, is_part_of_bulk
from flowfabric.core.rules.bulk import KEPT_MS
from flowfabric.stores.base import Commit
from flowfabric.stores.log import PackedLog
from tests.support.simulations import START, everywhere, on

OPERATOR = frozenset({Family.OPERATOR})
NOW_MS = int(START.timestamp()) * 1_000
packed = on("sqlite", "postgres", "valkey", "cluster")


async def lines(ff, **fields):
    page = await ff.engine.execute(ReadOperatorLogArgs(**fields))
    return [(one.event.name, one.bulk and one.bulk.done) for one in page.actions]


@everywhere
async def test_a_bulk_action_is_one_entry_and_each_of_its_runs_names_it(ff, sim):
    runs = await ff.submit_many("absent", range(4), lane="idle")
    await runs[0].cancel("alone")
    await ff.runs(kind="absent").cancel("together")
    await runs[1].replay()
    await ff.runs(state="cancelled").delete("tidying up")
    assert await lines(ff) == [
        ("bulk_started", 3),
        ("replayed", None),
        ("bulk_started", 3),
        ("cancelled", None),
    ]

    replayed, cancelled = (
        await ff.engine.execute(ReadOperatorLogArgs(execution_id=runs[1].execution_id))
    ).actions
    assert ("bulk_id" in replayed.event.data, "bulk_id" in cancelled.event.data) == (False, True)
    assert replayed.execution_kind == "absent"
    assert await lines(ff, execution_id=runs[2].execution_id) == [("deleted", None), ("cancelled", None)]
    feed = await ff.engine.execute(TailEventsArgs(families=OPERATOR, after=FROM_START))
    assert len(feed.events) == 10, "subscribers still get the event of each run"


async def test_a_request_id_or_reason_that_imitates_a_bulk_action_hides_nothing(ff, sim):
    run = await ff.submit("absent", lane="idle")
    bulk_id = "0b0b0b0b-0000-4000-8000-000000000001"
    command = c.CancelExecutionArgs(execution_id=run.execution_id, reason=f"bulk action {bulk_id}")
    await ff.engine.execute(command, request_id=f"bulk-{bulk_id}")
    assert await lines(ff) == [("cancelled", None)]


async def test_a_bulk_action_stays_one_entry_after_its_record_is_gone(ff, sim):
    await ff.submit_many("absent", range(2), lane="idle")
    await ff.runs(kind="absent").cancel("together")
    await sim.advance(KEPT_MS / 1_000 + 60)
    assert await lines(ff) == [("bulk_started", None)]


async def test_a_cursor_of_another_log_is_refused(ff, sim):
    for field in ("cursor", "after"):
        with pytest.raises(errors.InvalidEventCursor):
            await ff.engine.execute(ReadOperatorLogArgs(**{field: "00"}))


def event(kind, namespace="default"):
    family = Family.LEASE if kind == "other" else Family.OPERATOR
    data = {"bulk_id": "b"} if kind == "part" else {}
    return Event(
        family=family, name=kind, namespace=namespace, execution_id="{fp:1}:x", at_ms=NOW_MS, data=data
    )


async def write(store, events):
    await store.commit(Commit(await store.now(), [], [], [], [], events, [], []))


@everywhere
async def test_pages_list_every_action_once_however_the_commits_mix_them(sim):
    chance, store = random.Random(1), sim.engine.store
    for _ in range(40):
        kinds = chance.choices(
            ("alone", "part", "other"), chance.choice([(1, 1, 1), (0, 1, 3)]), k=chance.choice((1, 3, 12))
        )
        await write(store, [event(kind, chance.choice(("default", "other"))) for kind in kinds])
    await store.trim_events(await store.last_event() // 2, sparing=OPERATOR)
    for namespace in ("default", "other"):
        everything = TailEventsArgs(families=OPERATOR, after=FROM_START, limit=1_000)
        events = (await sim.engine.execute(everything, namespace=namespace)).events
        expected = [one for one in reversed(events) if not is_part_of_bulk(one)]
        assert 7 < len(expected) < len(events)
        for limit in (1, 7):
            listed, cursor = [], None
            while cursor or not listed:
                page = await sim.engine.execute(
                    ReadOperatorLogArgs(cursor=cursor, limit=limit), namespace=namespace
                )
                listed, cursor = listed + [one.event for one in page.actions], page.next_cursor
            assert listed == expected
        later = await sim.engine.execute(ReadOperatorLogArgs(after=expected[3].cursor), namespace=namespace)
        assert [one.event for one in later.actions] == expected[:3]


@packed
async def test_the_runs_of_a_bulk_action_are_not_read_and_expire_with_the_log(sim, monkeypatch):
    store, read, read_entries = sim.engine.store, [], type(sim.engine.store).read_entries
    assert isinstance(store, PackedLog)
    for kind in ("alone", *["part"] * 20, "alone"):
        await write(store, [event(kind)])

    async def counted(self, *args):
        entries = await read_entries(self, *args)
        read.extend(entries if is_own.get() else ())  # The engine's notifications read the log too.
        return entries

    is_own = ContextVar("is_own", default=False)
    is_own.set(True)
    monkeypatch.setattr(type(store), "read_entries", counted)
    assert (
        len((await sim.engine.execute(ReadOperatorLogArgs(), namespace="default")).actions) == len(read) == 2
    )
    await store.trim_events(await store.last_event(), sparing=OPERATOR)
    assert len(await store.read_events(0, families=OPERATOR, namespace="default")) == 22
    await store.forget_events(Family.OPERATOR, await store.last_event())
    assert await store.read_events(0) == []
