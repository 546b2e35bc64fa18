"""What retries, replays and forks do with the children and the signals that a journal relies on."""

from contextlib import suppress
from datetime import timedelta

import pytest

from flowfabric import Fatal, RunCancelled, RunFailed, Task, errors
from flowfabric.audit import audit
from flowfabric.core.rules import children, forks

HOUR = timedelta(hours=1)


class Shop:
    """Handlers that run a test's functions, and a service that is down until the run is repeated."""

    def __init__(self, ff, sim):
        self.ff, self.sim, self.did, self.is_down, self.bodies = ff, sim, [], True, []

        @ff.handler(retries=1)
        async def order(task: Task, body: int):
            return await self.bodies[body](task)

        @ff.handler
        async def part(task: Task, body: int):
            return await self.bodies[body](task)

    def number(self, body):
        self.bodies.append(body)
        return len(self.bodies) - 1

    def mail(self, text):
        return self.number(lambda task: task.step("mail", self.did.append, text))

    def charge(self):
        return self.number(lambda task: self.flaky(task, "charge"))

    async def flaky(self, task, name="ship"):
        def call():
            if self.is_down:
                raise Fatal("down")
            self.did.append(name)

        await task.step(name, call)

    async def start(self, body, within=HOUR):
        run = await self.ff.submit("order", self.number(body))
        await self.sim.advance(within)
        return run

    async def again(self, run, how="replay", **options):
        self.is_down = False
        if how == "fork":
            run = await run.fork("ship", **options)
        else:
            await run.replay(keep_journal=how == "replay", **options)
        await self.sim.advance(9 * HOUR)
        return run

    async def child(self):
        [child] = [one async for one in self.ff.runs(kind="part")]
        return child


@pytest.fixture
async def shop(ff, simulating):
    made = Shop(ff, None)
    async with simulating(ff) as made.sim:
        yield made
        await made.sim.settle()
        assert (await audit(ff.engine)).violations == ()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["replay", "anew"])
@pytest.mark.parametrize("is_at_once", [False, True])
async def test_a_replay_continues_the_children_whose_submission_it_skips(shop, how, is_at_once):
    mails = {text: shop.mail(text) for text in ("deep", "direct", "map", "nested", "open step", "step")}

    async def send(task, text):
        await task.submit("part", mails[text], delay=5 * HOUR)

    helper = shop.number(lambda task: send(task, "nested"))
    inner = shop.number(lambda task: send(task, "deep"))
    outer = shop.number(lambda task: task.map("part", [inner]))

    async def body(task):
        async def each(text):
            await send(task, text)

        async def unfinished():
            await send(task, "open step")
            await (task.sleep(2 * HOUR) if is_at_once else shop.flaky(task))

        await send(task, "direct")
        await task.step("start", each, "step")
        await task.map(each, ["map"])
        await task.call("part", helper)
        await task.call("part", outer)
        await task.step("unfinished", unfinished)

    run = await shop.start(body)
    if is_at_once:
        await run.cancel()
    await shop.again(run, how)
    assert await run.state() == "completed"
    assert sorted(set(shop.did) - {"ship"}) == sorted(mails)
    assert len(shop.did) == len(set(shop.did))


@pytest.mark.parametrize("how", ["replay", "fork"])
@pytest.mark.parametrize("is_read", [False, True])
async def test_a_child_that_a_client_has_cancelled_stays_cancelled(shop, how, is_read):
    fee = shop.mail("fee")

    async def body(task):
        child = await task.submit("part", fee, delay=5 * HOUR)
        await task.sleep(2 * HOUR)
        if is_read:
            with suppress(RunCancelled):
                await child.result()
        await task.step("note", int)
        await shop.flaky(task)
        await task.sleep(HOUR)

    run = await shop.start(body)
    await (await shop.child()).cancel("waived")
    await run.wait()
    run = await shop.again(run, how)
    assert (await run.state(), shop.did) == ("completed", ["ship"])


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 40])
async def test_a_fork_gets_the_unread_signals_and_the_original_keeps_them(shop, count):
    run = await failed_with_unread_signals(shop, count)
    for how in ("fork", "replay"):
        repeated = await shop.again(run, how)
        await repeated.signal("paid", count)
        assert await repeated.result(timeout=HOUR) == list(range(count + 1))


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["retry", "replay", "fork"])
@pytest.mark.parametrize("group", ["race", "quorum"])
@pytest.mark.parametrize("call", ["submit", "call", "map"])
async def test_a_losing_branch_does_not_start_its_child_again(shop, how, group, call):
    async def slowly(task):
        await task.sleep(5 * HOUR)
        shop.did.append("late")

    mail = shop.number(slowly)

    async def ask(task):
        if call == "submit":
            return await (await task.submit("part", mail)).result()
        return await (task.call("part", mail) if call == "call" else task.map("part", [mail, mail]))

    async def body(task):
        branches = ask(task), task.sleep(1)
        await (task.race(*branches) if group == "race" else task.quorum(1, branches))
        await task.step("note", int)
        if how == "retry" and task.attempt == 0:
            shop.is_down = False
            raise ConnectionError
        await shop.flaky(task)

    run = await shop.start(body, 9 * HOUR)
    run = run if how == "retry" else await shop.again(run, how)
    assert (await run.state(), shop.did) == ("completed", ["ship"])


@pytest.mark.slow
async def test_a_replay_continues_what_a_completed_member_of_a_failed_map_has_submitted(shop):
    mail = shop.mail("mail")

    async def send(task):
        await task.submit("part", mail, delay=5 * HOUR)

    async def charge(task):
        await task.sleep(60)
        await shop.flaky(task, "charge")

    members = [shop.number(send), shop.number(charge)]
    await shop.again(await shop.start(lambda task: task.map("part", members)))
    assert shop.did == ["charge", "mail"]


@pytest.mark.parametrize("by", ["handler", "race", "client", "fresh replay"])
async def test_a_replay_does_not_continue_a_child_of_a_step_that_is_no_longer_wanted(shop, by):
    mail, rounds = shop.mail("mail"), []

    async def body(task):
        async def send():
            if not rounds:
                rounds.append(child := await task.submit("part", mail, delay=5 * HOUR))
                if by == "handler":
                    await child.cancel()

        async def lose():
            await task.step("send", send)
            await task.sleep(HOUR)

        await (task.race(lose(), task.sleep(1)) if by == "race" else task.step("send", send))
        await task.sleep(2 * HOUR)
        await shop.flaky(task)

    run = await shop.start(body)
    if by == "client":
        await (await shop.child()).cancel()
    await run.wait()
    if by == "fresh replay":
        await run.replay(keep_journal=False)
        await run.wait()
    await shop.again(run)
    assert shop.did == ["ship"]


@pytest.mark.slow
async def test_a_replay_continues_more_children_than_one_commit_takes(shop, monkeypatch):
    monkeypatch.setattr(children, "CHILDREN_PER_COMMIT", 24)
    mail = shop.mail("mail")

    async def send(task):
        await task.submit("part", mail, delay=5 * HOUR)

    helper = shop.number(send)

    async def body(task):
        await task.map(lambda _: send(task), range(25))
        await task.map("part", [helper] * 25)
        await shop.flaky(task)

    await shop.again(await shop.start(body))
    assert shop.did == ["ship"] + ["mail"] * 50


@pytest.mark.slow
async def test_a_child_of_a_recorded_step_continues_after_its_rollback(shop):
    async def hold(task):
        await task.on_rollback("release", task.sleep, HOUR)
        await task.sleep(2 * HOUR)
        shop.did.append("held")

    async def body(task):
        async def send():
            await task.submit("part", seat)

        await task.step("send", send)
        await task.sleep(2 * HOUR)

    seat = shop.number(hold)
    run = await shop.start(body)
    await run.cancel(rollback=False)  # it ends at once, and the child still rolls back
    await shop.again(run)
    assert (await (await shop.child()).state(), shop.did) == ("completed", ["held"])


async def test_a_resumed_child_is_cancelled_again_when_its_parent_fails_again(shop):
    mail = shop.mail("mail")

    async def send(task):
        await task.submit("part", mail, delay=5 * HOUR)

    helper = shop.number(send)

    async def body(task):
        await task.call("part", helper)
        await shop.flaky(task)

    run = await shop.start(body)
    await run.replay(keep_journal=True)
    await shop.sim.advance(9 * HOUR)
    assert shop.did == []
    await shop.again(run)
    assert sorted(shop.did) == ["mail", "ship"]


@pytest.mark.parametrize("how", ["replay", "fork"])
@pytest.mark.parametrize("reaction", ["cancel", "catch", "catch and cancel", "wait"])
async def test_a_failed_child_that_its_parent_has_given_up_does_not_run_again(shop, how, reaction):
    charge = shop.charge()

    async def body(task):
        card = await task.submit("part", charge)
        await task.sleep(60)
        if reaction in ("cancel", "wait"):
            await getattr(card, reaction)()
        else:
            try:
                await card.result()
            except RunFailed:
                if reaction == "catch and cancel":
                    await card.cancel()
        await task.step("transfer", int)
        await shop.flaky(task)

    run = await shop.again(await shop.start(body), how)
    assert (await run.state(), shop.did) == ("completed", ["ship"])


@pytest.mark.slow
@pytest.mark.central
async def test_a_cleanup_after_the_failure_of_a_child_does_not_keep_a_replay_from_repairing_it(shop):
    charge = shop.charge()

    async def body(task):
        cards = [await task.submit("part", charge) for _ in range(2)]
        await task.sleep(60)
        try:
            for card in cards:
                await card.result()
        finally:
            for card in cards:
                await card.cancel()

    run = await shop.again(await shop.start(body))
    assert (await run.state(), shop.did) == ("completed", ["charge", "charge"])


async def test_a_replay_continues_a_child_for_which_the_parent_has_stopped_waiting(shop):
    mail = shop.mail("mail")

    async def body(task):
        with suppress(TimeoutError):
            await (await task.submit("part", mail, delay=5 * HOUR)).result(timeout=60)
        await task.step("note", int)
        await shop.flaky(task)

    await shop.again(await shop.start(body))
    assert shop.did == ["ship", "mail"]


@pytest.mark.parametrize("case", ["call", "result", "cancelled too"])
async def test_a_cancelled_child_runs_again_if_its_parent_needs_it_or_was_cancelled_too(shop, case):
    fee = shop.mail("fee")

    async def body(task):
        if case == "call":
            return await task.call("part", fee, delay=5 * HOUR)
        child = await task.submit("part", fee, delay=5 * HOUR)
        return await (child.result() if case == "result" else task.sleep(2 * HOUR))

    run = await shop.start(body)
    await (await shop.child()).cancel()
    await (run.cancel() if case == "cancelled too" else run.wait())
    await shop.again(run)
    assert (await run.state(), shop.did) == ("completed", ["fee"])


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["replay the child", "fork earlier"])
async def test_a_fork_is_held_back_before_it_repeats_the_steps_of_a_child(shop, remedy):
    async def pay(task):
        await task.step("charge", shop.did.append, "charge")
        await task.sleep(2 * HOUR)

    payment = shop.number(pay)

    async def body(task):
        child = await task.submit("part", payment)
        await task.sleep(60)
        await shop.flaky(task)
        await child.result()

    run = await shop.start(body)
    fork = await shop.again(run, "fork")
    assert shop.did == ["charge"]
    if remedy == "fork earlier":
        await fork.cancel()
        fork = await run.fork("child part")
    else:
        await (await shop.child()).replay(keep_journal=True)
    await fork.result(timeout=9 * HOUR)
    assert shop.did.count("charge") == (2 if remedy == "fork earlier" else 1)


@pytest.mark.central
@pytest.mark.parametrize("fork_end", ["completed", "cancelled"])
@pytest.mark.parametrize("has_compensation", [False, True])
async def test_the_end_of_an_original_spares_the_children_of_a_completed_fork(
    shop, fork_end, has_compensation
):
    async def send(task):
        if has_compensation:
            await task.on_rollback("undo", int)
        await task.sleep(5 * HOUR)
        await task.step("mail", shop.did.append, "shared")

    shared, own = shop.number(send), shop.mail("own")

    async def body(task):
        await task.submit("part", shared)
        if await task.step("review", lambda: shop.is_down):
            await task.submit("part", own, delay=5 * HOUR)
            await task.wait_for_signal("reviewed")

    run = await shop.start(body)
    shop.is_down = fork_end == "cancelled"
    fork = await run.fork("review")
    await (fork.cancel() if fork_end == "cancelled" else fork.result())
    await run.cancel()
    await shop.sim.advance(9 * HOUR)
    assert await run.state() == "cancelled"
    assert shop.did == (["shared"] if fork_end == "completed" else [])


@pytest.mark.central
@pytest.mark.parametrize("child_is", ["open", "completed", "cancelled"])
async def test_a_fork_cannot_cancel_an_open_child_of_its_original(shop, child_is):
    fee = shop.mail("fee")

    async def body(task):
        child = await task.submit("part", fee, delay=1 if child_is == "completed" else 5 * HOUR)
        if await task.step("ship", lambda: not shop.is_down):
            await child.cancel()

    run = await shop.start(body)
    if child_is == "cancelled":
        await (await shop.child()).cancel()
    fork = await shop.again(run, "fork")
    if child_is == "open":
        with pytest.raises(RunFailed, match="a fork cannot cancel it"):
            await fork.result()
    else:
        await fork.result()
    assert shop.did == ([] if child_is == "cancelled" else ["fee"])


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["parent", "child", None])
async def test_a_rolled_back_child_does_not_restart_after_signals_to_or_from_its_parent(shop, sender):
    parents = []

    async def hold(task):
        await task.step("hold", shop.did.append, "hold")
        await task.on_rollback("release", int)
        if sender == "child":
            await shop.ff.run(parents[0]).signal("seat")
        await task.sleep(2 * HOUR)

    seat = shop.number(hold)

    async def body(task):
        parents.append(task.execution_id)
        child = await task.submit("part", seat)
        if sender == "parent":
            await child.signal("address")
        await (task.wait_for_signal("seat") if sender == "child" else task.sleep(60))
        await shop.flaky(task)
        await child.result()

    run = await shop.again(await shop.start(body))
    if sender:
        with pytest.raises(RunFailed, match="Replay the parent without its journal"):
            await run.result()
        assert shop.did == ["hold"]
        await shop.again(run, "anew")
    assert (await run.state(), sorted(shop.did)) == ("completed", ["hold", "hold", "ship"])


async def failed_with_unread_signals(shop, count):
    async def body(task):
        await task.wait_for_signal("go")
        await shop.flaky(task)
        return [(await task.wait_for_signal("paid")).payload for _ in range(count + 1)]

    run = await shop.start(body)
    for number in range(count):
        await run.signal("paid", number)
    await run.signal("go")
    await run.wait()
    return run


async def test_a_fork_is_refused_if_the_unread_signals_cannot_be_copied(shop, monkeypatch):
    monkeypatch.setattr(forks, "SIGNALS_COPIED_MAX", 1)
    run = await failed_with_unread_signals(shop, 2)
    with pytest.raises(errors.ReplayNotAllowed, match=r"2 unread signals \(paid\)"):
        await run.fork("ship")
    assert await shop.ff.runs(kind="order").count() == 1
    assert await (await shop.again(run, "fork", trust_journal=True)).state() == "suspended"
