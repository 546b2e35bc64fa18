"""A worker reads only the new entries of a long journal, and never trusts an outdated copy."""

import copy

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.contracts import ReadJournalArgs
from flowfabric.contracts.limits import CONFIRMED_ENTRIES_MAX
from flowfabric.contracts.states import PublicState
from flowfabric.core.indexes import JOURNAL, index_scope
from flowfabric.core.records import JournalRecord, Suspension, key_for
from flowfabric.stores.memory import MemoryStore
from tests.support.caches import EVERY_RUN
from tests.support.polling import until
from tests.support.simulations import on_each_store
from tests.worker.chats import STYLES, chat_on
from tests.worker.stage import until_state, working


def count_entries(engine, read):
    """Append to ``read`` the number of entries that each of a worker's reads returns."""
    execute = engine.execute

    async def counting(command, **options):
        result = await execute(command, **options)
        if isinstance(command, ReadJournalArgs) and command.with_order:
            read.append(len(result.entries))
        return result

    engine.execute = counting


async def entries_read_by_turn(simulating, style):
    ff, heard, read = FlowFabric(), [], []
    chat = chat_on(ff, style, heard)
    async with simulating(ff, **EVERY_RUN) as sim:
        count_entries(sim._worker_engine, read)
        run = await ff.submit(chat)
        for word in "abcde":
            await sim.advance(1)
            await run.signal("say", word)
            await sim.settle()
    assert heard == ["a0", "b1", "c2", "d3", "e4"]
    return read


@on_each_store
async def test_a_late_turn_reads_as_many_entries_as_an_early_one(simulating):
    assert await entries_read_by_turn(simulating, "re-run") == [1, 3, 3, 3, 3]


@pytest.mark.slow
@pytest.mark.parametrize("style", ["resident", "sync"])
async def test_a_late_turn_of_a_resident_or_sync_handler_reads_as_many_entries_as_an_early_one(
    simulating, style
):
    assert await entries_read_by_turn(simulating, style) == [1, 3, 3, 3, 3]


class Scene:
    """One conversation on a memory store that can lose commits, with two workers that take turns."""

    def __init__(self, style):
        self.store, self.heard = MemoryStore(), []
        self.ff = FlowFabric(store=self.store)
        self.chat = chat_on(self.ff, style, self.heard)

    async def say(self, word, by=0):
        """Let one worker answer, while all slots of the other are taken."""
        idle = self.workers[1 - by]
        with idle._slots.claiming(idle.options.concurrency):
            await until(lambda: idle._slots._claiming == idle.options.concurrency)
            self.store.clock_offset_ms += 5
            await self.run.signal("say", word)
            await until(lambda: self.heard and self.heard[-1].startswith(word))
            await until_state(self.run, PublicState.SUSPENDED)
            await until(lambda: not self.workers[by].leases)
        return self.heard

    def snapshot(self):
        return copy.deepcopy({name: vars(self.store)[name] for name in ("_records", "_keys", "_indexes")})

    def restore(self, snapshot):
        vars(self.store).update(snapshot)
        self.ff.engine.cache.clear()

    def lose_before_the_wait(self, name, ordinal):
        """Lose an entry just before the commit that suspends the execution, as a failover may."""
        commit = self.store.commit

        async def losing(change):
            if any(type(one.record) is Suspension and not one.record.closed_at for one in change.changes):
                self.store.commit = commit
                self.lose(name, ordinal)
            return await commit(change)

        self.store.commit = losing

    def lose(self, name, ordinal):
        """Remove one entry, as a failover does if the handler then goes on under the same lease."""
        identity = f"{self.run.execution_id}/0/{ordinal}/{name}"
        self.store._remove_record(key_for(JournalRecord, identity))
        rows = self.store._indexes[JOURNAL, index_scope(self.run.execution_id, "0")]
        rows[:] = [row for row in rows if row[1] != identity]
        self.ff.engine.cache.clear()


@pytest.fixture
async def scene(style):
    scene = Scene(style)
    async with scene.ff, working(scene.ff, **EVERY_RUN) as first:
        scene.run = await scene.ff.submit(scene.chat)
        await until_state(scene.run, PublicState.SUSPENDED)
        async with working(scene.ff, **EVERY_RUN) as second:
            scene.workers = first, second
            yield scene


@pytest.mark.slow
@STYLES
async def test_a_worker_sees_the_turns_that_another_has_taken(scene):
    for word, worker in zip("abcde", (0, 0, 1, 0, 1), strict=True):
        await scene.say(word, worker)
    assert scene.heard == ["a0", "b1", "c2", "d3", "e4"]


@pytest.mark.exhaustive
@STYLES
@pytest.mark.parametrize("lost", ["b", "bc"])
@pytest.mark.parametrize("by_another", ["", "x", "xy"])
async def test_turns_that_a_failover_has_lost_are_not_remembered(scene, lost, by_another):
    await scene.say("a")
    snapshot = scene.snapshot()
    for word in lost:
        await scene.say(word)
    scene.restore(snapshot)
    for word in by_another:
        await scene.say(word, by=1)
    assert [reply[0] for reply in await scene.say("z")] == ["a", *by_another, "z"]


@STYLES
async def test_a_step_that_was_lost_under_a_lease_that_went_on_runs_again(scene):
    await scene.say("a")
    scene.lose_before_the_wait("reply", 1)
    await scene.say("b")
    assert await scene.say("c") == ["a0", "b2", "c3"]


@pytest.mark.parametrize("style", ["re-run"])
async def test_a_copy_is_not_used_if_an_early_entry_differs(scene):
    scene.chat.strict = False  # Otherwise the gap in the journal holds the run back.
    for word in "abc":
        await scene.say(word)
    scene.lose("reply", 0)
    assert await scene.say("d") == ["a3", "b1", "c2", "d4"]


@pytest.mark.central
@pytest.mark.parametrize("steps", [40, CONFIRMED_ENTRIES_MAX + 1])
@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_run_that_asks_to_stay_does_so_from_its_first_lease_unless_a_step_was_lost(steps, is_lost):
    scene, starts, did = Scene("resident"), [], []

    @scene.ff.handler(resident=True, strict=not is_lost)
    async def busy(task: Task) -> None:
        starts.append(None)
        await task.note(phase="busy")
        for number in range(steps):
            scene.store.clock_offset_ms += 5
            await task.step("work", did.append, number)
        await task.wait_for_signal("say")

    if is_lost:
        scene.lose_before_the_wait("work", 7)
    async with scene.ff as ff, working(ff):
        scene.run = await ff.submit(busy)
        await until_state(scene.run, PublicState.SUSPENDED)
        await scene.run.signal("say")
        await scene.run.result()
    assert (len(starts), did) == ((2, [*range(steps), 7]) if is_lost else (1, [*range(steps)]))


@pytest.mark.slow
async def test_a_run_that_becomes_long_under_its_first_lease_is_re_run_once(simulating):
    ff, starts = FlowFabric(), []

    @ff.handler
    async def busy(task: Task) -> None:
        starts.append(None)
        for number in range(40):
            await task.step("work", str, number)
        for _ in range(3):
            await task.sleep(60)

    async with simulating(ff, journal_cache_min_entries=32):
        await (await ff.submit(busy)).result()
    assert len(starts) == 2


async def test_a_step_that_was_lost_before_a_sleep_runs_again():
    scene, did = Scene("resident"), []

    @scene.ff.handler(strict=False)
    async def napping(task: Task) -> None:
        await task.step("work", did.append, 0)
        await task.step("work", did.append, 1)
        if did == [0, 1]:
            scene.lose("work", 0)
        await task.sleep(0.01)

    async with scene.ff as ff:
        scene.run = await ff.submit(napping)
        async with working(ff, **EVERY_RUN):
            await scene.run.result()
    assert did == [0, 1, 0]
