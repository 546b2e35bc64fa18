"""The app of a trial: a main handler that uses the features, and the handlers of the runs that it starts."""

from contextlib import contextmanager, suppress

from flowfabric import (
    Depends,
    Failure,
    Fatal,
    FlowFabric,
    FlowFabricError,
    SignalTimeout,
    SyncTask,
    Task,
    sync,
)
from flowfabric.contracts import FixedBackoff
from tests.campaigns.feature_pairs.plain import Awaitable, PlainTask, finish
from tests.campaigns.feature_pairs.world import QUARTER, Connection, World, name_run, tenant
from tests.support.codecs import EncryptClassified

BUDGET = "team"
GATE = "go on"
"""The signal for which the main handler waits after its features, so that they all run again."""
ADDED_FIRST, ADDED_LAST = "greeting", "survey"
"""The effects that later versions have added."""


async def main(trial, task, world, version, fits):
    """Each version adds the two steps that the manual allows. One that does not fit also renames a step."""

    async def compensate(name):
        """It is one write in any case, so that moments have the same numbers in all trials."""
        await (world.on_rollback(name) if trial.compensates else task.step(f"keep {name}", int))

    life = world.execution.life
    if task.version > 1:
        await task.step(ADDED_FIRST, world.effect, ADDED_FIRST)
    await task.step("before", world.effect, "before")
    await compensate("before")
    trial.reach("inside")
    values = []
    for feature in trial.case.features:
        world.part += 1
        values.append(await feature.code(task, world))
        life.seen.setdefault(world.part, []).append(values[-1])
    world.part += 1
    trial.reach("after")
    await task.step("after" if fits else "renamed", world.effect, "after")
    await compensate("after")
    trial.reach("gate")
    await task.wait_for_signal(GATE)
    trial.reach("last")
    await task.step("last", world.effect, "last")
    if version > 1:
        await task.step(ADDED_LAST, world.effect, ADDED_LAST)
    life.last_version = version
    return values


async def work(task, world, job):
    """It may be cancelled at any moment, so it registers each compensation before its step."""
    receipts, before = [], task.lock and (await task.state(int) or 0)
    for part in ("begun", "ended"):
        name = f"{job['name']} {part}"
        await world.on_rollback(name)
        receipts.append(await task.step(part, world.effect, name))
        if job["fails"]:
            raise Fatal(name)
        if job["duration"] and part == "begun":
            await task.sleep(job["duration"])
    if task.lock:
        await task.set_state(before + 1)
        return before
    return receipts


async def listen(task, world, job):
    try:
        words = [(await task.wait_for_signal("word", timeout=QUARTER)).payload for _ in range(2)]
    except SignalTimeout:
        return None
    return [*words, await task.step("heard", world.effect, job["name"])]


async def serve(task, world, job):
    """Declines the first request, and answers the second after a step."""
    with suppress(SignalTimeout):
        await task.note(desk="open")
        await task.decline(await task.wait_for_signal("order", timeout=QUARTER), "not yet")
        got = await task.wait_for_signal("order", timeout=QUARTER)
        await task.sleep(job["duration"])
        await task.reply(got, [got.payload, await task.step("serve", world.effect, job["name"])])


async def converse(task, world, job):
    """Answers one request in each of two rounds."""
    with suppress(SignalTimeout):
        got = await task.wait_for_signal("word", timeout=QUARTER)
        await task.on_end("close", int)
        await task.reply(got, heard := [*job.get("heard", ()), got.payload])
        if heard[1:]:
            return heard
        world.execution.state = "completed"  # The trial reads only the state of a run's last round.
        return await task.restart(job | {"heard": heard})


@contextmanager
def deployment(trial, version=1, fits=True):
    """An app with all handlers, in the style of the trial."""

    def connect():
        trial.connections.append(connection := Connection())
        try:
            yield connection
        finally:
            connection.is_open = False

    def register(kind, code, **options):
        async def in_loop(task: Task, job: dict, connection: Connection = Depends(connect), label: str = ""):
            assert label in ("", job["name"])
            return await code(task, World(trial, task, ff, job, connection), job)

        def in_thread(task: SyncTask, job: dict, connection: Connection = Depends(connect), label: str = ""):
            assert label in ("", job["name"])
            own = PlainTask(task)
            return finish(code(own, World(trial, own, Awaitable(ff), job, connection), job))

        # With a dependency, a handler stays in memory only if it opts in. Most trials have no cache.
        ff.handler(name=kind, version=version, resident=True, **options)(in_thread if is_plain else in_loop)

    is_plain = trial.case.style == "plain"
    app_class = sync.FlowFabric if is_plain else FlowFabric
    ff = app_class(
        "memory://",
        dependencies=[Depends(name_run)],
        carry={"pairs.tenant": tenant},
        codec=EncryptClassified(),
        strict=True,
    )
    register(
        "main",
        lambda task, world, _: main(trial, task, world, version, fits),
        retries=2,
        backoff=FixedBackoff(delay_ms=1_000),
        budgets=[BUDGET],
    )
    register("child", work, lock=lambda job: job.get("lock"))
    register("independent", work)
    register("listener", listen)
    register("server", serve)
    register("conversation", converse)

    @ff.handler
    async def hook(task: Task, failure: Failure[dict]) -> None:
        listener = (ff._app if is_plain else ff).run(failure.input["listener"])
        with suppress(FlowFabricError):
            for word in (failure.state, failure.input["name"]):
                await listener.signal("word", word)

    if not is_plain:
        yield ff
        return
    # A trial steers both styles from its own event loop. The blocking calls are those of handlers.
    ff._portal.open()
    try:
        yield ff._app
    finally:
        ff._portal.close()
