"""The submission options that a replay or a fork keeps."""

import asyncio
from datetime import timedelta

import pytest

from flowfabric import Fatal, Task
from flowfabric.client.submissions import SubmitOptions
from flowfabric.contracts.policy import ExecutionPolicy, RetryPolicy
from flowfabric.core.records import Execution
from flowfabric.engine.operations.lists import load_one
from tests.support.simulations import exact_instants

HOUR = timedelta(hours=1)


async def test_a_fork_keeps_every_option_that_does_not_name_or_delay_one_submission(ff, sim):
    @ff.handler(timeout=5)
    async def stepping(task: Task) -> None:
        await task.step("first", int)

    await ff.create_budget("team", hard={"tokens": 10})
    await ff.create_quota("api", max_concurrent=1)
    kept = {
        "lane": "default",
        "priority": 7,
        "deadline": sim.now + HOUR,
        "tenant": "acme",
        "tags": {"team.name": "media"},
        "policy": ExecutionPolicy(retry_policy=RetryPolicy(max_retries=2)),
        "budgets": ["team"],
        "limits": {"tokens": 5},
        "quota": "api",
        "quota_key": "customer 7",
        "lock": "account 7",
        "places": 3,
        "on_failure": "report",
    }
    own = {"idempotency_key", "key_window", "execution_id", "creator", "delay", "overlap"}
    assert kept.keys() | own == SubmitOptions.__annotations__.keys()
    run = await ff.submit(stepping, idempotency_key="once", delay=1, **kept)
    await sim.advance(2)
    fork = await run.fork("first")
    original, copy = [await load_one(sim.engine.store, Execution, one.execution_id) for one in (run, fork)]
    for name in ("lane_id", "priority", "deadline_at", "policy", "quota_key", "capabilities", "lock_id"):
        assert getattr(copy, name) == getattr(original, name), name
    assert copy.places == 3
    assert original.tags.items() < copy.tags.items()
    assert (copy.keyed_until, copy.blockers) == (None, ())


@pytest.mark.exhaustive
@pytest.mark.parametrize("again", ["replay", "replay with the journal", "fork"])
@pytest.mark.parametrize("first_end", ["expired", "rolled back", "cancelled early"])
@pytest.mark.parametrize("given", ["duration", "submitted duration", "instant"])
@exact_instants
async def test_a_replay_and_a_fork_count_the_deadline_again(ff, sim, given, first_end, again):
    @ff.handler(deadline=4 * HOUR if given == "duration" else None)
    async def handler(task: Task) -> None:
        await task.step("first", int)
        if first_end == "rolled back":
            await task.on_rollback("undo", int)
        await task.wait_for_signal("never")

    deadlines = {"instant": sim.now + 4 * HOUR, "submitted duration": 4 * HOUR}
    run = await ff.submit(handler, deadline=deadlines.get(given))
    await sim.advance(HOUR if first_end == "cancelled early" else 10 * HOUR)
    if first_end == "cancelled early":
        await run.cancel()
    began = sim.now
    if again == "fork":
        run = await run.fork("first")
    else:
        await run.replay(keep_journal=again != "replay" and first_end != "rolled back")
    await sim.advance(10 * HOUR)
    view = await run.view()
    instant_is_ahead = (given, first_end) == ("instant", "cancelled early")
    assert view.public_state == "expired"
    assert view.completed_at == (began + (3 if instant_is_ahead else 4) * HOUR).timestamp() * 1_000


@pytest.mark.parametrize("door", ["replay", "replay twice", "correction", "child", "member"])
@pytest.mark.parametrize("lock", [None, "news"])
async def test_a_replay_waits_for_the_start_time_that_the_run_had_not_reached(ff, sim, door, lock):
    outage, published = [True], []

    @ff.handler(lock=lock)
    async def publish(text: str) -> None:
        published.append(text)

    @ff.handler
    async def build(task: Task) -> None:
        if door == "child":
            await task.submit(publish, "news", delay=3 * HOUR)
        if outage:
            raise Fatal("the server is down")

    if door == "member":
        flow = ff.flow("release")
        flow.add(publish, "news", after=[flow.add(build)], delay=3 * HOUR)
        await ff.submit_flow(flow)
    elif door == "child":
        await ff.submit(build)
    else:
        run = await ff.submit(publish, "news", delay=3 * HOUR)
        await run.cancel()
    await sim.advance(HOUR)
    outage.clear()
    if door in ("child", "member"):
        assert await ff.runs(state="failed").replay(keep_journal=True) == 1
        assert await ff.runs(state="skipped").replay() == (door == "member")
    else:
        await run.replay(input="corrected" if door == "correction" else None)
    if door == "replay twice":
        await run.cancel()
        await run.replay()
    await sim.advance(1.9 * HOUR)
    assert published == []
    await sim.advance(0.2 * HOUR)
    assert len(published) == 1


async def test_a_corrected_parent_replaces_the_delay_of_its_child(ff, sim):
    remind = ff.handler(lambda: None, name="remind")

    @ff.handler
    async def plan(task: Task, hours: int) -> None:
        await task.call(remind, delay=hours * HOUR)

    run = await ff.submit(plan, 3)
    await sim.settle()
    await run.cancel()
    await sim.settle()
    await run.replay(input=0, keep_journal=True)
    await sim.advance(60)
    assert await run.state() == "completed"


@pytest.mark.parametrize("charged_after", [5, 100])
@pytest.mark.parametrize("mailing", ["tries", "nested"])
async def test_a_fork_keeps_what_another_branch_did_while_the_step_ran(ff, sim, mailing, charged_after):
    outage, done = [True], []

    def send():
        if outage:
            raise OSError("the server is down")
        done.append("mail")

    @ff.handler
    async def order(task: Task) -> None:
        async def charge():
            await task.sleep(charged_after)
            await task.step("charge", done.append, "charge")

        async def mail():
            await task.step("draft", done.append, "draft")
            await task.sleep(200)
            send()

        retrying = task.with_options(retries=2, backoff=60)
        await task.gather(
            charge(), retrying.step("mail", send) if mailing == "tries" else task.step("mail", mail)
        )

    run = await ff.submit(order)
    await run.wait()
    assert "charge" in done
    outage.clear()
    done.clear()
    await (await run.fork("mail")).result()
    assert done == (["mail"] if mailing == "tries" else ["draft", "mail"])


@pytest.mark.parametrize("ending", ["caught", "raised again", "timeout", "race"])
async def test_a_fork_keeps_nothing_that_followed_the_failed_tries_of_its_step(ff, sim, ending):
    outage, done = [True], []

    def send():
        if outage:
            raise OSError("the server is down")

    @ff.handler
    async def order(task: Task) -> None:
        mail = task.with_options(retries=2, backoff=60).step("mail", send)
        try:
            async with asyncio.timeout(10 if ending == "timeout" else None):
                await (task.race(mail, task.sleep(10)) if ending == "race" else mail)
        except OSError:
            if ending == "raised again":
                raise
        finally:
            await task.step("report", done.append, "report")

    run = await ff.submit(order)
    await run.wait()
    outage.clear()
    await (await run.fork("mail")).result()
    assert done == ["report", "report"]
