"""A compensation that the last attempt does not reach comes from the attempt that registered it."""

import pytest

from flowfabric import Fatal, SyncTask, Task
from tests.support.simulations import also_served


def failing(*errors):
    pending = list(errors)

    def call() -> None:
        if pending:
            raise pending.pop(0)

    return call


@also_served
@pytest.mark.parametrize("disturbance", ["none", "retry", "crash"])
async def test_a_retry_that_fails_for_good_undoes_the_other_items_in_reverse(ff, sim, disturbance):
    north, undone, passes = failing(ConnectionError(), Fatal("sold out")), {}, []
    pending = {"none": [], "retry": [failing(OSError())], "crash": [sim.crash]}[disturbance]

    @ff.handler(retries=1, strict=True)
    async def basket(task: Task) -> None:
        async def cancel(seller: str) -> None:
            if seller == "south" and pending:
                await pending.pop()()
            undone[task.step_key] = await task.step("inner", str, f"{seller} {task.ending.state}")

        passes.append(errors := [])
        for seller in ("east", "north", "south", "west"):
            try:
                await task.step("order", lambda one: north() if one == "north" else None, seller)
                await task.on_rollback("cancel", cancel, seller)
            except ConnectionError as error:
                errors.append(error)
        raise errors[0]

    view = await (await ff.submit(basket)).wait()
    assert (list(undone.values()), "could not" in view.failure_reason) == (
        ["west failed", "south failed", "east failed"],
        False,
    )
    # Two attempts and a rehearsal, and then one re-run of each attempt for each lease of the rollback.
    assert len(passes) == (5 if disturbance == "none" else 7)


@pytest.mark.slow
async def test_a_success_runs_the_on_end_of_each_failed_attempt_with_its_number(ff, sim):
    steps, closed = {name: failing(ConnectionError()) for name in ("load", "swap")}, []

    @ff.handler(retries=2, strict=True)
    def nightly(task: SyncTask) -> str:
        for name, step in steps.items():
            try:
                task.step(name, step)
            except ConnectionError:
                task.on_end(f"close {name}", closed.append, (name, task.attempt))
                task.on_rollback(f"void {name}", closed.append, "never")
                raise
        return "done"

    assert await (await ff.submit(nightly)).result() == "done"
    assert closed == [("swap", 1), ("load", 0)]


async def test_an_attempt_that_chose_its_path_by_its_number_is_undone(ff, sim):
    undone = []

    @ff.handler(retries=1, strict=True)
    async def ship(task: Task) -> None:
        carrier = "post" if task.attempt else "courier"
        await task.on_rollback(f"cancel {carrier}", undone.append, await task.step(carrier, str, carrier))
        await task.step("print", failing(OSError()))

    await (await ff.submit(ship)).wait()
    assert undone == ["post", "courier"]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["fork", "other team", "same team"])
async def test_a_fork_or_a_corrected_input_never_gives_it_other_arguments(ff, sim, way):
    load, closed = failing(ConnectionError()), []

    @ff.handler(retries=1)
    async def nightly(task: Task, team: str, rows: int) -> None:
        try:
            await task.step("load", load)
        except ConnectionError:
            await task.on_end("close", closed.append, team)
            raise
        await task.sleep(1)
        await task.step("count", int)
        await task.wait_for_signal("seen")

    run = await ff.submit(nightly.bind("red", 1))
    await sim.advance(60)
    await run.cancel(rollback=False)
    sim.answers["seen"] = None
    if way == "fork":
        run = await run.fork("count")
    else:
        await run.replay(keep_journal=True, input=nightly.bind("blue" if way == "other team" else "red", 2))
    await sim.advance(60)
    assert (closed, await run.state() == "completed") == (
        ([], False) if way == "other team" else (["red"], True)
    )
