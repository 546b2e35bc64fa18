"""A stop ends an agent's turn with its history, and steering reaches the model once."""

import asyncio
import uuid
from contextvars import Context
from functools import partial

import pytest
from pydantic_ai import RunCancelled, UsageLimitExceeded, UsageLimits, capture_run_messages
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks, ProcessHistory, RetryOnModelErrors
from pydantic_ai.exceptions import ModelAPIError
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.toolsets import DynamicToolset, FunctionToolset

from flowfabric import SyncTask, Task, Template, errors
from flowfabric.contracts.conditions import ByName, Single
from flowfabric.contracts.suspensions import FreshWaitpoint
from flowfabric.integrations.pydantic_ai import resolve_external_event, run_agent
from flowfabric.testing import crash_at_each_step
from tests.integrations.agents.chats import Chat, lines
from tests.integrations.agents.scripted import places
from tests.support.polling import until
from tests.support.simulations import also_served, on, on_each_store

pytestmark = pytest.mark.library

streamed_or_not = pytest.mark.parametrize("streams", [True, False])


@pytest.fixture(autouse=True)
def real_grace(monkeypatch):
    monkeypatch.setattr("flowfabric.task.leases.grace.GRACE_S", 5)


@pytest.fixture
def short_grace(monkeypatch, real_grace):
    monkeypatch.setattr("flowfabric.task.leases.grace.GRACE_S", 0.05)


async def stop_is_read(chat, sim):
    async def is_read():
        return any(place.endswith("> stop #0") for place in await places(sim, chat.run))

    await until(is_read)
    await asyncio.sleep(0.1)


# Requests


@on_each_store
async def test_a_stopped_stream_leaves_its_tool_calls_and_its_partial_answer_to_the_next_turn(ff, sim):
    chat = Chat(ff, streams=True)
    await chat.start("do look, hang")
    await chat.reach("hang")
    await chat.send("stop", "go on")
    assert await chat.finish(sim) == ["do look, hang", "look: ok", "half an answer", "go on", "done"]
    assert chat.calls == ["look", "hang"]
    assert chat.requests[-1] == ["do look, hang", "look: ok", "half an answer", "go on"]


async def test_a_request_that_does_not_stream_is_interrupted_at_once(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.task.leases.grace.GRACE_S", 3_600)
    chat = Chat(ff)
    await chat.start("do hang")
    await chat.reach("hang")
    await chat.send("stop", "go on")
    assert await chat.finish(sim) == ["do hang", "go on", "done"]


async def test_an_interrupted_request_counts_its_reservation(ff, sim):
    chat, budget = Chat(ff, streams=True), await ff.create_budget("models", hard={"tokens": 10_000})
    await chat.start("do hang", handler={"budgets": ["models"]}, reserve_tokens=900)
    await chat.reach("hang")
    await chat.send("stop")
    await chat.finish(sim)
    assert (await budget.status()).usage["tokens"] == 900


@pytest.mark.parametrize(
    ("text", "expected"), [("do fail", []), ("do look broken", ["look: ok", "broken: unknown"])]
)
async def test_a_stop_ends_the_wait_for_a_retry(ff, sim, text, expected):
    chat = Chat(ff)
    await chat.start(text, steps={"retries": 3})
    await sim.settle()
    assert await chat.run.state() == "suspended"
    tried = list(chat.calls)
    await chat.send("stop")
    assert await chat.finish(sim) == [text, *expected]
    assert chat.calls == tried


async def test_a_stop_ends_a_delay_between_requests(ff, sim):
    chat = Chat(ff, capabilities=[RetryOnModelErrors()])
    await chat.start("do fail")
    await sim.settle()
    await chat.send("stop")
    assert await chat.finish(sim) == ["do fail"]
    assert chat.calls == ["fail"]


@streamed_or_not
async def test_a_stop_ends_the_wait_for_a_budget(ff, sim, streams):
    chat = Chat(ff, streams=streams)
    await ff.create_budget("models", hard={"tokens": 1_000}, per=3_600)
    await chat.start("do look", handler={"budgets": ["models"]}, reserve_tokens=1_000)
    await sim.settle()
    assert (await chat.run.state(), len(chat.requests)) == ("suspended", 1)
    await chat.send("stop")
    assert await chat.finish(sim) == ["do look", "look: ok"]
    assert len(chat.requests) == 1


async def test_a_turn_that_was_stopped_while_its_budget_was_closed_makes_no_further_request(ff, sim):
    chat = Chat(ff)
    await ff.create_budget("models", hard={"tokens": 1}, reset_every=3_600, on_hard_limit="pause")
    await chat.start("do look", handler={"budgets": ["models"]})
    await sim.settle()
    assert (chat.calls, len(chat.requests)) == (["look"], 1)
    await chat.send("stop")
    await sim.advance(3_601)
    assert await chat.finish(sim) == ["do look", "look: ok"]
    assert len(chat.requests) == 1


async def test_a_stop_that_is_waiting_costs_no_request(ff, sim):
    chat = Chat(ff)

    @ff.handler
    async def turn(task: Task) -> list[str]:
        return [*lines(await chat.turn(task, "hello", [])), (await task.wait_for_signal("message")).payload]

    run = await ff.submit(turn, delay=1)
    await run.signal("message", "more")
    await run.signal("stop")
    assert await run.result() == ["hello", "more"]
    assert chat.requests == []


# Tools


@streamed_or_not
async def test_a_running_tool_may_finish_and_is_in_the_history(ff, sim, streams):
    chat = Chat(ff, streams=streams)
    await chat.start("do slow look, look")
    await chat.reach("slow", "look")
    await chat.send("stop")
    await stop_is_read(chat, sim)
    chat.release.set()
    assert await chat.finish(sim) == ["do slow look, look", "slow: ok", "look: ok"]
    assert (sorted(chat.calls), len(chat.requests)) == (["look", "slow"], 1)


@streamed_or_not
@pytest.mark.parametrize("tool", ["stuck", "blocking"])
@pytest.mark.usefixtures("short_grace")
async def test_a_tool_that_outlasts_its_time_has_an_unknown_outcome(ff, sim, tool, streams):
    chat = Chat(ff, streams=streams)
    await chat.start(f"do {tool} look")
    await chat.reach(tool, "look")
    await chat.send("stop")
    await until(lambda: chat.histories[-1], timeout_s=10)
    chat.thread_release.set()
    await chat.send("go on")
    assert await chat.finish(sim) == [f"do {tool} look", f"{tool}: unknown", "look: ok", "go on", "done"]
    assert sorted(chat.calls) == sorted([tool, "look"])


async def test_a_tool_does_not_begin_once_a_stop_has_been_sent(ff, sim):
    async def click(ctx, *, args, **_):
        await asyncio.create_task(chat.send("stop"), context=Context())
        return args

    chat = Chat(ff, capabilities=[Hooks(before_tool_execute=click)])
    await chat.start("do look")
    await sim.settle()
    assert (chat.histories, chat.calls) == ([[["do look", "look: not run"]]], [])


@pytest.mark.parametrize("retries", [0, 3])
async def test_a_tool_that_fails_after_the_stop_neither_fails_the_turn_nor_runs_again(ff, sim, retries):
    chat = Chat(ff)
    await chat.start("do breaking", steps={"retries": retries})
    await chat.reach("breaking")
    await chat.send("stop")
    await stop_is_read(chat, sim)
    chat.release.set()
    assert await chat.finish(sim) == ["do breaking", "breaking: unknown"]
    assert chat.calls == ["breaking"]


@pytest.mark.usefixtures("short_grace")
async def test_a_shielded_tool_is_awaited_whole_and_nothing_begins_after_it(ff, sim):
    chat = Chat(ff)
    await chat.start("do slow_alone look refund", steps={"shield": True}, approval={"of": ["ada"]})
    await chat.reach("slow_alone")
    await chat.send("stop")
    await stop_is_read(chat, sim)
    chat.release.set()
    assert (await chat.finish(sim))[1:] == ["slow_alone: ok", "look: not run", "refund: not run"]
    assert chat.calls == ["slow_alone"]
    assert not any("refund" in place for place in await places(sim, chat.run))


async def test_a_tool_that_asks_another_agent_is_interrupted_at_once(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.task.leases.grace.GRACE_S", 3_600)
    chat, inner = Chat(ff), Chat(ff, streams=True)

    @chat.agent.tool_plain
    async def delegate() -> str:
        return (await inner.agent.run("do hang")).output

    await chat.start("do delegate")
    await inner.reach("hang")
    await chat.send("stop")
    assert await chat.finish(sim) == ["do delegate", "delegate: unknown"]


async def test_a_tool_that_a_crash_has_cut_off_does_not_run_again_after_a_stop(ff, sim):
    chat = Chat(ff)
    await chat.start("do slow")
    await chat.reach("slow")
    await chat.send("stop")
    await stop_is_read(chat, sim)
    await sim.crash()
    assert await chat.finish(sim) == ["do slow", "slow: unknown"]
    assert chat.calls == ["slow"]


@pytest.mark.parametrize("call", ["stuck", "hang"])
@pytest.mark.usefixtures("short_grace")
async def test_hooks_that_take_time_do_not_change_a_stopped_turn_in_a_rerun(ff, sim, call):
    async def read_elsewhere(value):
        await asyncio.to_thread(lambda: None)
        await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 0)
        return value

    async def before_tool(ctx, *, args, **_):
        return await read_elsewhere(args)

    async def before_request(ctx, request_context):
        return await read_elsewhere(request_context)

    chat = Chat(
        ff, capabilities=[Hooks(before_tool_execute=before_tool, before_model_request=before_request)]
    )
    await chat.start(f"do look, {call}")
    await chat.reach(call)
    await chat.send("stop")
    assert (await chat.finish(sim))[1:] == ["look: ok", *["stuck: unknown"] * (call == "stuck")]


@pytest.mark.usefixtures("short_grace")
async def test_a_stopped_turn_raises_although_the_same_response_has_given_its_output(ff, sim):
    chat = Chat(ff, output_type=[str, dict], end_strategy="exhaustive")

    def final() -> str:
        return "the end"

    @ff.handler
    async def turn(task: Task) -> list[str]:
        with pytest.raises(RunCancelled) as stopped:
            await run_agent(task, chat.agent, "do stuck final_result", stop="stop", output_type=final)
        await task.sleep(1)
        return lines(stopped.value.all_messages())

    run = await ff.submit(turn)
    await chat.reach("stuck")
    await run.signal("stop")
    assert "stuck: unknown" in await run.result()


# Approvals and external events


@streamed_or_not
@on_each_store
async def test_a_stop_withdraws_the_open_approvals_of_a_suspended_run(ff, sim, streams):
    chat = Chat(ff, streams=streams)
    await chat.start("do look refund refund")
    assert await sim.waits(chat.run) == ["refund", "stop"]
    assert await chat.run.state() == "suspended"
    await sim.crash()
    await chat.send("stop")
    assert await sim.waits(chat.run) == ["message"]
    assert [one async for one in ff.approvals()] == []
    await chat.send("go on")
    assert (await chat.finish(sim))[1:] == ["look: ok", "refund: not run", "refund: not run", "go on", "done"]
    assert chat.calls == ["look"]


@also_served
@pytest.mark.parametrize("is_stop_first", [False, True])
async def test_a_stop_comes_before_an_approval_that_waits_with_it(ff, sim, is_stop_first):
    chat = Chat(ff)
    await chat.start("do refund")
    await sim.settle()
    await ff.pause_lane("default")
    sends = [partial(chat.run.approve, "refund", by="ada"), partial(chat.send, "stop")]
    for send in reversed(sends) if is_stop_first else sends:
        await send()
        await sim.advance(1)
    await ff.resume_lane("default")
    assert await chat.finish(sim) == ["do refund", "refund: not run"]
    assert chat.calls == []


@pytest.mark.parametrize("text", ["do refund, hang", "do slow_refund"])
async def test_an_approved_refund_is_in_the_history_and_is_paid_once(ff, sim, text):
    chat, tool = Chat(ff), text.split()[1].rstrip(",")
    await chat.start(text)
    await sim.settle()
    await chat.run.approve(tool, by="ada")
    await chat.reach(text.split()[-1])
    await chat.send("stop")
    await stop_is_read(chat, sim)
    chat.release.set()
    await chat.send("go on")
    assert await chat.finish(sim) == [text, f"{tool}: ok", "go on", "done"]
    assert chat.calls.count(tool) == 1


async def test_a_stop_closes_the_wait_for_an_external_event(ff, sim):
    tokens = []

    async def ask(ctx, requests, token):
        tokens.append(token)

    chat = Chat(ff, capabilities=[HandleDeferredToolCalls(ask, id="desk")])
    await chat.start("do refund")
    await sim.settle()
    assert await chat.run.state() == "suspended"
    await chat.send("stop")
    await sim.settle()
    with pytest.raises(errors.WaitpointClosed):
        await resolve_external_event(ff, tokens[0], {})
    assert await chat.finish(sim) == ["do refund", "refund: unknown"]
    assert (chat.calls, len(tokens)) == ([], 1)


# Which stop counts


@on("memory", "distant")
async def test_a_stop_after_the_end_of_a_turn_does_not_end_the_next(ff, sim):
    chat = Chat(ff)
    await chat.start("one")
    await sim.settle()
    await chat.send("stop", "stop", "do refund")
    assert await sim.waits(chat.run) == ["refund", "stop"]
    await chat.send("stop", "stop", "two")
    assert await chat.finish(sim) == ["one", "done", "do refund", "refund: not run", "two", "done"]


@on_each_store
async def test_a_late_stop_is_discarded_after_a_restart(ff, sim):
    chat = Chat(ff)

    @ff.handler
    async def rounds(task: Task, text: str, stored: bytes = b"[]") -> list[str]:
        history = await chat.turn(task, text, ModelMessagesTypeAdapter.validate_json(stored))
        if (text := (await task.wait_for_signal("message")).payload) == "bye":
            return lines(history)
        return await task.restart(rounds.bind(text, ModelMessagesTypeAdapter.dump_json(history)))

    chat.run = await ff.submit(rounds.bind("one"))
    for messages in (["stop", "two"], ["do refund"], ["stop"], ["bye"]):
        await sim.settle()
        await chat.send(*messages)
    assert await chat.run.result() == ["one", "done", "two", "done", "do refund", "refund: not run"]


@pytest.mark.parametrize("how", ["approval", "call", "suspend"])
async def test_a_late_stop_is_discarded_after_any_wait_that_reads_a_signal(ff, sim, how):
    chat = Chat(ff)

    def carry_out() -> None:
        pass

    @ff.handler
    async def turns(task: Task) -> list[str]:
        history = await chat.turn(task, "one", [])
        if how == "suspend":
            waitpoint = FreshWaitpoint(waitpoint_id=str(uuid.uuid4()), waitpoint_key="go")
            await task.suspend(Single(waitpoint_key="go", matcher=ByName(name="go")), [waitpoint])
        else:
            await (task.approve_call(carry_out, {}) if how == "call" else task.wait_for_approval("carry_out"))
        return lines(await chat.turn(task, "two", history))

    run = await ff.submit(turns)
    await sim.settle()
    await run.signal("stop")
    await (run.signal("go") if how == "suspend" else run.approve("carry_out", by="ada"))
    assert await run.result() == ["one", "done", "two", "done"]


# Steering


@streamed_or_not
@on_each_store
async def test_steering_reaches_the_next_request_once_and_in_order(ff, sim, streams):
    chat = Chat(ff, streams=streams)
    await chat.start("do slow, refund")
    await chat.reach("slow")
    await chat.send("a", "b", "a")
    chat.release.set()
    await sim.settle()
    await chat.send("c")
    await sim.crash()
    await chat.run.approve("refund", by="ada")
    expected = ["do slow, refund", "slow: ok", "a", "b", "a", "refund: ok", "c", "done"]
    assert await chat.finish(sim) == expected
    assert chat.requests == [expected[:1], expected[:5], expected[:7]]


async def test_steering_during_the_last_request_stays_for_the_next_turn(ff, sim):
    chat = Chat(ff)
    await chat.start("do hang")
    await chat.reach("hang")
    await chat.send("late")
    chat.release.set()
    assert await chat.finish(sim) == ["do hang", "done", "late", "done"]
    assert len(chat.histories[-1]) == 2


async def test_a_stop_comes_before_steering_which_stays_unread(ff, sim):
    chat = Chat(ff)

    @ff.handler
    async def turn(task: Task) -> list[str]:
        history = await chat.turn(task, "do slow", [])
        return [*lines(history), "unread", (await task.wait_for_signal("message")).payload]

    chat.run = await ff.submit(turn)
    await chat.reach("slow")
    await chat.send("more", "stop")
    chat.release.set()
    assert await chat.run.result() == ["do slow", "slow: ok", "unread", "more"]
    assert len(chat.requests) == 1


@pytest.mark.usefixtures("short_grace")
async def test_steering_that_was_read_before_a_stop_is_in_the_history(ff, sim):
    async def tools(ctx):
        if "look" in chat.calls:
            chat.calls.append("listing")
            await chat.release.wait()
        return FunctionToolset()

    chat = Chat(ff, toolsets=[DynamicToolset(tools, id="more")])
    await chat.start("do refund look")
    await sim.settle()
    await chat.send("more")
    await chat.run.approve("refund", by="ada")
    await chat.reach("listing")
    await chat.send("stop")
    assert await chat.finish(sim) == ["do refund look", "look: ok", "refund: ok", "more"]


@pytest.mark.parametrize("cause", ["limit", "processor", "toolset"])
async def test_steering_that_was_read_before_a_failure_is_in_the_captured_history(ff, sim, cause):
    async def process(messages):
        if cause == "processor" and lines(messages)[-1] == "b":
            raise ConnectionError
        return messages

    async def tools(ctx):
        if cause == "toolset" and chat.calls and ctx.prompt == "do refund":
            raise ConnectionError
        return FunctionToolset()

    chat = Chat(ff, capabilities=[ProcessHistory(process)], toolsets=[DynamicToolset(tools, id="more")])

    @ff.handler
    async def turns(task: Task) -> list[str]:
        usage_limits = UsageLimits(request_limit=1 if cause == "limit" else 9)
        with capture_run_messages() as so_far, pytest.raises((UsageLimitExceeded, ConnectionError)):
            await chat.turn(task, "do refund", [], usage_limits=usage_limits)
        await task.sleep(60)
        return lines(await chat.turn(task, "go on", so_far))

    chat.run = await ff.submit(turns)
    await sim.settle()
    await chat.send("a", "b")
    await chat.run.approve("refund", by="ada")
    assert await chat.run.result() == ["do refund", "refund: ok", "a", "b", "go on", "done"]


async def test_steering_works_without_a_stop_and_skips_a_signal_that_is_no_text(ff, sim):
    chat = Chat(ff)

    @ff.handler
    async def turn(task: Task) -> list[str]:
        return lines((await run_agent(task, chat.agent, "do refund", steer="message")).all_messages())

    chat.run = await ff.submit(turn)
    assert await sim.waits(chat.run) == ["refund"]
    await chat.send({"no": "text"}, "more")
    await chat.run.approve("refund", by="ada")
    assert await chat.run.result() == ["do refund", "refund: ok", "more", "done"]


# Handlers


async def test_a_retry_of_the_handler_gets_the_same_stopped_turn(ff, sim):
    chat = Chat(ff, streams=True)
    await chat.start("do look, hang, and retry", "more", handler={"retries": 1})
    await chat.reach("hang")
    await chat.send("stop")
    await sim.advance(600)
    assert (await chat.finish(sim))[1:] == ["more", "look: ok", "half an answer"]
    assert chat.calls == ["look", "hang", "retry"]


async def test_a_turn_that_is_retried_can_still_be_stopped(ff, sim):
    chat = Chat(ff)
    await chat.start("do look, fail", "more", handler={"retries": 3})
    await sim.settle()
    await chat.send("stop")
    await sim.advance(600)
    assert (await chat.finish(sim))[1:] == ["more", "look: ok"]
    assert chat.calls == ["look", "fail"]


async def test_a_stop_that_the_handler_does_not_catch_is_not_retried(ff, sim):
    chat, attempts = Chat(ff), set()

    @ff.handler(retries=3)
    async def turn(task: Task) -> None:
        attempts.add(task.attempt)
        await run_agent(task, chat.agent, "do refund", stop="stop")

    run = await ff.submit(turn)
    await sim.settle()
    await run.signal("stop")
    await sim.advance(600)
    assert (await run.state(), attempts) == ("failed", {0})


async def test_a_cancellation_of_the_run_is_no_stop(ff, sim):
    chat = Chat(ff)
    await chat.start("do refund")
    await sim.settle()
    await chat.run.cancel()
    await sim.settle()
    assert await chat.run.state() == "cancelled"
    assert not any(chat.histories)


async def test_a_timeout_around_the_turn_leaves_the_stop_to_the_next_turn(ff, sim):
    chat = Chat(ff)

    @ff.handler
    async def turns(task: Task) -> list[str]:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(60):
                await chat.turn(task, "do refund", [])
        return lines(await chat.turn(task, "do look refund", []))

    chat.run = await ff.submit(turns)
    await sim.advance(61)
    await chat.send("stop")
    assert await chat.run.result() == ["do look refund", "look: ok", "refund: not run"]


@pytest.mark.parametrize("failing", ["fail", "broken"])
async def test_the_history_of_a_failed_turn_can_be_captured(ff, sim, failing):
    chat = Chat(ff, streams=True)

    @ff.handler
    async def turns(task: Task) -> list[str]:
        with capture_run_messages() as so_far, pytest.raises((ConnectionError, ModelAPIError)):
            await chat.turn(task, f"do refund, {failing}", [])
        await task.sleep(60)
        return lines(await chat.turn(task, "go on", so_far))

    chat.run = await ff.submit(turns)
    await sim.settle()
    await chat.send("more")
    await chat.run.approve("refund", by="ada")
    history = await chat.run.result()
    assert (history[1:3], history[-2:]) == (["refund: ok", "more"], ["go on", "done"])
    assert chat.calls == ["refund", failing]


@pytest.mark.parametrize("place", ["step", "branch"])
async def test_a_turn_inside_a_step_or_a_branch_can_be_stopped(ff, sim, place):
    chat = Chat(ff, streams=True)

    @ff.handler
    async def work(task: Task) -> list[str]:
        async def turn() -> list[str]:
            return lines(await chat.turn(task, "do refund, hang", []))

        history = await task.step(turn) if place == "step" else (await task.gather(turn(), task.sleep(1)))[0]
        await task.sleep(60)
        return history

    chat.run = await ff.submit(work)
    await sim.settle()
    await chat.send("more")
    await chat.run.approve("refund", by="ada")
    await chat.reach("hang")
    await chat.send("stop")
    assert await chat.run.result() == ["do refund, hang", "refund: ok", "more", "half an answer"]


async def test_a_rollback_gets_the_same_stopped_turn(ff, sim):
    chat, undone = Chat(ff, streams=True), []

    @ff.handler
    async def work(task: Task) -> None:
        history = lines(await chat.turn(task, "do look, hang", []))
        await task.on_rollback("undo", undone.append, history)
        await chat.turn(task, "do refund", [])

    chat.run = await ff.submit(work)
    await chat.reach("hang")
    await chat.send("stop")
    await sim.settle()
    await chat.run.cancel()
    await sim.settle()
    assert (await chat.run.state(), undone) == (
        "cancelled",
        [["do look, hang", "look: ok", "half an answer"]],
    )


async def test_each_turn_may_be_a_run_under_a_lock(ff, sim):
    chat = Chat(ff, streams=True)

    @ff.handler(lock=Template("chat/{name}"))
    async def turn(task: Task, name: str, text: str) -> list[str]:
        history = ModelMessagesTypeAdapter.validate_json(await task.state(bytes) or b"[]")
        history = await chat.turn(task, text, history)
        await task.set_state(ModelMessagesTypeAdapter.dump_json(history))
        return lines(history)

    first, second = [await ff.submit(turn.bind("ada", text)) for text in ("do look, hang", "go on")]
    await chat.reach("hang")
    await first.signal("stop")
    assert await second.result() == ["do look, hang", "look: ok", "half an answer", "go on", "done"]


async def test_a_sync_handler_can_be_stopped_and_steered(ff, sim):
    chat = Chat(ff, streams=True)

    @ff.handler
    def turns(task: SyncTask) -> list[str]:
        history = []
        while (text := task.wait_for_signal("message").payload) != "bye":
            history = asyncio.run(chat.turn(task, text, history))
        return lines(history)

    chat.run = await ff.submit(turns)
    await chat.send("stop", "do refund, hang")
    await sim.settle()
    assert await chat.run.state() == "suspended"
    await chat.send("more")
    await chat.run.approve("refund", by="ada")
    await chat.reach("hang")
    await chat.send("stop")
    await sim.settle()
    await sim.crash()
    await chat.send("bye")
    assert await chat.run.result() == ["do refund, hang", "refund: ok", "more", "half an answer"]
    assert chat.calls == ["refund", "hang"]


@pytest.mark.exhaustive
async def test_a_crash_at_any_point_leaves_the_same_history(ff):
    chat = Chat(ff)

    @chat.agent.tool_plain
    async def click() -> str:
        await chat.run.signal("stop", idempotency_key="stop")
        return "ok"

    @chat.agent.tool_plain
    async def write() -> str:
        await chat.run.signal("message", "more", idempotency_key="more")
        return "ok"

    @ff.handler
    async def turns(task: Task) -> list[str]:
        chat.run = ff.run(task.execution_id)
        history = await chat.turn(task, "do write, click, look", [])
        return lines(await chat.turn(task, "go on", history))

    seen = {tuple(crash.result) async for crash in crash_at_each_step(ff, turns)}
    start, end = ("do write, click, look", "write: ok", "more"), ("go on", "done")
    assert seen == {(*start, "click: ok", *end), (*start, "click: unknown", *end)}


async def test_each_turn_adds_the_same_number_of_entries(ff, sim):
    chat, sizes = Chat(ff), []
    await chat.start()
    for _ in range(4):
        for message in ("do refund", "stop", "do look"):
            await chat.send(message)
            await sim.settle()
        sizes.append(len(await places(sim, chat.run)))
    assert sizes[3] - sizes[2] == sizes[2] - sizes[1]
    assert len(await chat.finish(sim)) == 4 * 5


async def test_a_call_without_the_options_records_only_its_requests(ff, sim):
    @ff.handler
    async def turn(task: Task) -> None:
        await run_agent(task, Chat(ff).agent, "hello")

    run = await ff.submit(turn)
    await run.result()
    assert await places(sim, run) == {"chat__model.request #0"}


@pytest.mark.parametrize(
    "options", [{"stop": ""}, {"stop": True}, {"steer": ["a"]}, {"steer": "a\n"}, {"stop": "a", "steer": "a"}]
)
async def test_a_bad_name_is_refused_and_nothing_is_stored(ff, sim, options):
    chat = Chat(ff)

    @ff.handler
    async def turn(task: Task) -> None:
        with pytest.raises(errors.InvalidInput, match=f"{[*options][-1]}.*signal"):
            await run_agent(task, chat.agent, "hello", **options)

    run = await ff.submit(turn)
    await run.result()
    assert (await places(sim, run), chat.requests) == (set(), [])
