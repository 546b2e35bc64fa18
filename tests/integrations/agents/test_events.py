"""``emit_events`` stores an agent's events, and ``agent_events`` returns them to Pydantic AI's adapters."""

import asyncio
import json
from contextlib import aclosing, suppress
from dataclasses import dataclass

import pydantic_ai
import pytest
from pydantic import SecretStr
from pydantic_ai import Agent, BinaryContent, RunContext
from pydantic_ai.messages import (
    INTERRUPTED_TOOL_RETURN_CONTENT,
    CustomEvent,
    FunctionToolResultEvent,
    ModelResponseRejectedEvent,
    PartEndEvent,
    PartStartEvent,
)
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel

from flowfabric import FlowFabric, SyncTask, Task, sync
from flowfabric.codec import Encrypt, Offload, Undecodable
from flowfabric.errors import InvalidEventCursor, InvalidInput, RunFailed
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, agent_events, emit_events, run_agent
from flowfabric.integrations.pydantic_ai.control import NOT_RUN
from flowfabric.integrations.pydantic_ai.streaming import text_of
from flowfabric.reruns.branches import current_tries
from flowfabric.stores.memory import MemoryStore
from tests.integrations.agents.adapters import ag_ui, deltas, types, vercel
from tests.kit.stores import FaultyStore
from tests.support.polling import until
from tests.support.simulations import also_served, on_each_store
from tests.worker.stage import ended, working

pytestmark = [pytest.mark.library, pytest.mark.slow]


def call(tool, *pieces, index=1):
    first, *rest = pieces
    start = DeltaToolCall(tool, first, tool_call_id=f"{tool}-{index}")
    return [{index: start}, *({index: DeltaToolCall(json_args=piece)} for piece in rest)]


THOUGHT = [{0: DeltaThinkingPart(content="Let me ")}, {0: DeltaThinkingPart(content="look.")}]
LOOK_UP = [*THOUGHT, *call("price", '{"item":', '"lamp"}')]
ANSWER = ["It costs ", "7 ", "euros."]


def agent_of(*responses, handler=emit_events, result=7):
    """An agent that gives each response to one request. A function among its pieces is awaited."""
    unsent = list(responses)

    async def stream(_messages, _info):
        for piece in unsent.pop(0):
            if callable(piece):
                await piece()
            else:
                yield piece

    durability = FlowFabricDurability(event_stream_handler=handler)
    agent = Agent(FunctionModel(stream_function=stream), name="shop", capabilities=[durability])

    @agent.tool_plain
    async def price(item: str):
        return await result(item) if callable(result) else result

    return agent


async def submit(ff, agent, *, retries=0, **options):
    @ff.handler
    async def answer(task: Task):
        return (await run_agent(task.with_options(retries=retries), agent, "go", **options)).output

    return await ff.submit(answer)


async def events_of(run):
    return [event async for event in agent_events(run)]


def text_in(events):
    """The text that a page shows if it drops rejected responses."""
    last = max(
        (at for at, one in enumerate(events) if isinstance(one, ModelResponseRejectedEvent)), default=0
    )
    return "".join(map(text_of, events[last:]))


def results_in(events):
    return [event.part for event in events if isinstance(event, FunctionToolResultEvent)]


async def cut():
    raise ConnectionError("cut")


class Reader:
    """A reader that follows a run from its start."""

    def __init__(self):
        self.events = []

    async def read(self, run):
        async for event in agent_events(run):
            self.events.append(event)
        return self.events

    def has(self, text):
        return lambda: until(lambda: text_in(self.events) == text)


@on_each_store
async def test_a_reader_gets_the_events_that_the_agent_has_without_flowfabric(ff, sim):
    native = []

    async def collect(_context, events):
        native.extend([event async for event in events])

    await agent_of(LOOK_UP, ANSWER, handler=collect).run("go")
    events = await events_of(await submit(ff, agent_of(LOOK_UP, ANSWER)))
    results_in(native)[0].timestamp = results_in(events)[0].timestamp
    assert events == native


@pytest.mark.parametrize("adapt", [vercel, ag_ui])
async def test_an_adapter_writes_what_it_writes_for_the_agents_own_stream(ff, sim, adapt):
    async def native():
        async with agent_of(LOOK_UP, ANSWER, handler=None).run_stream_events("go") as events:
            async for event in events:
                if event.event_kind != "agent_run_result":
                    yield event

    chunks = await adapt(agent_events(await submit(ff, agent_of(LOOK_UP, ANSWER))))
    assert types(chunks) == types(await adapt(native()))
    if adapt is vercel:
        assert deltas(chunks, "reasoning-delta") == "Let me look."
        assert deltas(chunks, "tool-input-delta", "inputTextDelta") == '{"item":"lamp"}'
        assert [chunk["output"] for chunk in chunks if chunk["type"] == "tool-output-available"] == [7]
        assert (deltas(chunks, "text-delta"), types(chunks)[-1]) == ("It costs 7 euros.", "finish")
    else:
        assert deltas(chunks, "REASONING_MESSAGE_CONTENT") == "Let me look."
        assert deltas(chunks, "TOOL_CALL_ARGS") == '{"item":"lamp"}'
        assert deltas(chunks, "TOOL_CALL_RESULT", "content") == "7"
        assert deltas(chunks, "TEXT_MESSAGE_CONTENT") == "It costs 7 euros."
        assert types(chunks)[-1] == "RUN_FINISHED"


def test_a_sync_apps_run_is_read_with_a_plain_loop_or_an_adapter():
    app, agent = sync.FlowFabric("memory://"), agent_of(LOOK_UP, ANSWER)

    @app.handler
    def answer(task: SyncTask):
        return asyncio.run(run_agent(task, agent, "go")).output

    with app, app.worker():
        run = app.submit(answer)
        assert text_in(list(agent_events(run))) == run.result()
        assert deltas(asyncio.run(vercel(agent_events(run))), "text-delta") == run.result()


async def test_the_handler_of_a_single_run_stores_each_event_once(ff, sim):
    @ff.handler
    async def answer(task: Task):
        await run_agent(task, agent, "go", event_stream_handler=emit_events)
        await task.sleep(60)

    agent = agent_of(LOOK_UP, ANSWER, handler=None)
    run = await ff.submit(answer)
    events = await events_of(run)
    assert (text_in(events), len(results_in(events))) == ("It costs 7 euros.", 1)
    assert not [step for step in await run.steps() if "stream_handler" in step.name]


@pytest.mark.parametrize("how", ["retry", "crash"])
async def test_a_late_reader_gets_only_the_last_response_of_a_repeated_request(ff, sim, how):
    run = await submit(ff, agent_of(["Wrong ", cut if how == "retry" else sim.crash], ANSWER), retries=1)
    await run.result()
    events = await events_of(run)
    assert "".join(map(text_of, events)) == "It costs 7 euros."
    assert sum(isinstance(event, PartStartEvent) for event in events) == 1


@pytest.mark.parametrize("how", ["retry", "crash"])
@pytest.mark.parametrize("first", ["Wrong ", ANSWER[0]])
async def test_a_live_reader_is_told_to_drop_a_response_unless_the_next_continues_it(ff, sim, how, first):
    reader = Reader()
    agent = agent_of([first, reader.has(first), cut if how == "retry" else sim.crash], ANSWER)
    events = await reader.read(await submit(ff, agent, retries=1))
    rejected = [event.response.text for event in events if isinstance(event, ModelResponseRejectedEvent)]
    assert (text_in(events), rejected) == ("It costs 7 euros.", [first] if first == "Wrong " else [])

    async def again():
        for event in events:
            yield event

    chunks = types(await vercel(again()))
    assert chunks.count("text-start") == chunks.count("text-end") == 1 + len(rejected)
    assert chunks.count("data-model-response-rejected") == len(rejected)


async def test_an_event_whose_step_is_repeated_after_a_crash_is_read_once(ff, sim):
    reader, crashes = Reader(), [sim.crash]

    async def handle(context, events):
        await emit_events(context, events)
        if context.run_step == 1 and crashes and has_run:
            await until(lambda: results_in(reader.events))
            await crashes.pop()()

    async def price(_item):
        has_run.append(True)
        return 7

    has_run = []
    events = await reader.read(await submit(ff, agent_of(LOOK_UP, ANSWER, handler=handle, result=price)))
    assert (len(results_in(events)), text_in(events), crashes) == (1, "It costs 7 euros.", [])


async def test_a_retried_run_reports_each_tools_result_once(ff, sim):
    failures = [ConnectionError("down")]

    async def price(item):
        if item == "a" and failures:
            await asyncio.sleep(0.05)
            raise failures.pop()
        return item

    calls = [*call("price", '{"item":"a"}'), *call("price", '{"item":"b"}', index=2)]
    agent = agent_of(calls, ANSWER, result=price)

    @ff.handler(retries=1)
    async def answer(task: Task):
        await run_agent(task, agent, "go")

    assert sorted(part.content for part in results_in(await events_of(await ff.submit(answer)))) == ["a", "b"]


@on_each_store
async def test_events_may_be_larger_than_a_frame(ff, sim):
    long = '\N{LOCK}\n"' * 30_000
    events = await events_of(await submit(ff, agent_of(LOOK_UP, [long], result=long)))
    assert text_in(events) == results_in(events)[0].content == long


@dataclass(kw_only=True)
class StockChecked(CustomEvent):
    left: int


async def test_files_and_custom_events_keep_their_classes(ff, sim):
    picture = BinaryContent(b"\x89PNG\xff", media_type="image/png")
    agent = agent_of(call("photo", "{}"), ANSWER)

    @agent.tool
    async def photo(context: RunContext):
        await context.emit(StockChecked(left=3))
        return picture

    events = await events_of(await submit(ff, agent))
    assert [event.left for event in events if isinstance(event, StockChecked)] == [3]
    assert results_in(events)[0].content.data == picture.data


async def test_concurrent_responses_do_not_overlap(ff, sim):
    async def pause():
        await asyncio.sleep(0.12)

    @ff.handler
    async def answer(task: Task):
        agents = (agent_of([letter, pause, letter, pause, letter]) for letter in "ab")
        await asyncio.gather(*(run_agent(task, agent, "go") for agent in agents))

    assert text_in(await events_of(await ff.submit(answer))) in ("aaabbb", "bbbaaa")


@pytest.mark.parametrize("is_continued", [False, True])
async def test_a_response_that_the_handler_has_stopped_is_kept_and_ended(ff, sim, is_continued):
    reader = Reader()

    @ff.handler
    async def answer(task: Task):
        async def stop():
            limit.reschedule(0)
            await asyncio.Future()

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await run_agent(task, agent_of(["It ", "co", reader.has("It co"), stop]), "go")
        if is_continued:
            await run_agent(task, agent_of(["Next."]), "go")

    run = await ff.submit(answer)
    texts = ["It co", "Next."][: 1 + is_continued]
    for events in (await reader.read(run), await events_of(run)):
        assert [event.part.content for event in events if isinstance(event, PartEndEvent)] == texts
        assert text_in(events) == "".join(texts)
    chunks = types(await ag_ui(agent_events(run)))
    assert chunks.count("TEXT_MESSAGE_START") == chunks.count("TEXT_MESSAGE_END") == len(texts)
    assert chunks[-1] == "RUN_FINISHED"


async def test_a_call_that_a_stop_has_left_without_a_result_is_reported_as_interrupted(ff, sim):
    @ff.handler
    async def answer(task: Task):
        async def stop(_item):
            limit.reschedule(0)
            await asyncio.Future()

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await run_agent(task, agent_of(LOOK_UP, result=stop), "go")

    assert [part.outcome for part in results_in(await events_of(await ff.submit(answer)))] == ["interrupted"]


def story_of(events):
    return [one.part.content for one in events if isinstance(one, FunctionToolResultEvent) or text_of(one)]


@pytest.mark.parametrize("how", ["capability", "option", "direct"])
async def test_a_tool_that_finishes_beside_a_failing_one_is_reported_when_the_turn_ends(ff, sim, how):
    calls = [*call("price", '{"item":"a"}'), *call("login", '{"pin":"hunter2"}', index=2)]
    options = {"event_stream_handler": emit_events} if how == "option" else {}
    failed = asyncio.Event()

    async def price(_item):
        failed.set()
        await cut()

    agent = agent_of(calls, ["Next."], handler=None if options else emit_events, result=price)

    @agent.tool_plain
    async def login(pin: SecretStr):
        await failed.wait()
        await asyncio.sleep(0.05)
        return {"pin": pin.get_secret_value()}

    @ff.handler
    async def answer(task: Task):
        with suppress(ConnectionError):
            await (agent.run("go") if how == "direct" else run_agent(task, agent, "go", **options))
        await task.sleep(60)
        await run_agent(task, agent, "go", **options)

    story = story_of(await events_of(await ff.submit(answer)))
    assert story == [{"pin": "***"}, "Next.", INTERRUPTED_TOOL_RETURN_CONTENT]


@pytest.mark.parametrize("is_retried", [False, True])
async def test_a_withdrawn_approval_has_the_historys_result_before_the_next_turn(ff, sim, is_retried):
    failures = [ConnectionError("down")] * is_retried

    async def price(item):
        await asyncio.sleep(0.05 if item == "b" else 0)
        if item == "a" and failures:
            raise failures.pop()
        return item

    calls = [*call("price", '{"item":"a"}'), *call("price", '{"item":"b"}', index=2)]
    again = [*call("refund", "{}"), *call("price", '{"item":"c"}', index=2)]
    agent = agent_of(calls, again, ["Next."], result=price)
    agent.tool_plain(name="refund", requires_approval=True)(lambda: None)

    @ff.handler(retries=1)
    async def chat(task: Task):
        with suppress(pydantic_ai.RunCancelled):
            await run_agent(task, agent, "go", stop="stop")
        await task.sleep(60)
        await run_agent(task, agent, "go")

    run = await ff.submit(chat)
    await sim.advance(600)
    await run.signal("stop")
    story = story_of(await events_of(run))
    assert (sorted(story[:2]), story[2:]) == (["a", "b"], ["c", NOT_RUN, "Next."])


async def test_a_cancelled_runs_stream_ends_as_an_aborted_one(ff, caplog):
    reader = Reader()
    async with ff, working(ff) as worker:
        run = await submit(ff, agent_of(["It ", asyncio.Future]))
        reading = asyncio.create_task(reader.read(run))
        await reader.has("It ")()
        await run.cancel()
        await until(lambda: not worker.leases)
        with pytest.raises(pydantic_ai.RunCancelled):
            await reading
        chunks = await vercel(agent_events(run))
    assert deltas(chunks, "text-delta") == "It "
    assert types(chunks)[-3:] == ["text-end", "abort", "finish-step"]
    assert caplog.messages == [f"the handler of {run.execution_id} is stopped: cancelled"]
    caplog.clear()


@also_served
async def test_a_reader_selects_one_turn_of_a_run_that_goes_on(ff, sim):
    agent = agent_of(["One."], call("refund", "{}"), ["Three."])
    agent.tool_plain(name="refund", requires_approval=True)(lambda: None)

    @ff.handler
    async def chat(task: Task):
        await task.wait_for_signal("message")
        await task.emit("begin")
        with suppress(pydantic_ai.RunCancelled):
            await run_agent(task, agent, "go", stop="stop")
        await task.emit("end")
        return await task.restart()

    run = await ff.submit(chat)
    for name in ("message", "message", "stop", "message"):
        await run.signal(name)
        await sim.settle()
    async with aclosing(run.follow()) as updates:
        cursors = (update.cursor async for update in updates if update.content.get("type") == "begin")
        turns = [agent_events(run, after=await anext(cursors), until="end") for _ in range(3)]
    first, stopped, last = [[event async for event in turn] for turn in turns]
    assert [text_in(first), text_in(stopped), text_in(last)] == ["One.", "", "Three."]
    assert [result.outcome for result in results_in(stopped)] == ["interrupted"]


async def test_a_bad_selection_is_refused_at_once(ff, sim):
    run = await submit(ff, agent_of(ANSWER))
    with pytest.raises(InvalidEventCursor):
        agent_events(run, after="yesterday")
    with pytest.raises(InvalidInput, match="until"):
        agent_events(run, until=7)


async def test_a_failed_runs_stream_ends_with_its_error(ff, sim):
    run = await submit(ff, agent_of(["It ", cut]))
    with pytest.raises(RunFailed, match="cut"):
        await events_of(run)
    assert types(await ag_ui(agent_events(run)))[-2:] == ["TEXT_MESSAGE_END", "RUN_ERROR"]


async def test_a_reader_skips_a_response_whose_start_is_no_longer_stored(ff, sim):
    @ff.handler(max_frames=2)
    async def answer(task: Task):
        await run_agent(task, agent_of(["x" * 100_000]), "go")
        await run_agent(task, agent_of(["Next."]), "go")

    run = await ff.submit(answer)
    await run.result()
    assert text_in(await events_of(run)) == "Next."


@also_served
async def test_no_frame_has_a_secret_of_a_tools_call(ff, sim):
    invalid = call("login", '{"user":"ana","pin":["hun', 'ter2"]}')
    incomplete = call("login", '{"pin":"hunter2"}', index=2)
    broken = call("login", '{"pin":"hunter2"', index=3)
    valid = call("login", '{"user":"ana","p', 'in":"hun', 'ter2"}', index=4)
    agent = agent_of(invalid, incomplete, broken, valid, ANSWER)

    @agent.tool_plain(requires_approval=True, retries=3)
    async def login(user: str, pin: SecretStr):
        return {"user": user, "pin": pin.get_secret_value()}

    run = await submit(ff, agent)
    await sim.settle()
    await run.approve("login", by="ada")
    chunks = await vercel(agent_events(run))
    stored = b"".join([frame.payload async for frame in run.stream()])
    assert (b"hun" in stored, b"ter2" in stored) == (False, False)
    shown = {"user": "ana", "pin": "***"}
    last = [chunk for chunk in chunks if chunk.get("toolCallId") == "login-4"]
    assert json.loads(deltas(last, "tool-input-delta", "inputTextDelta")) == last[-1]["output"] == shown


async def test_a_secret_may_be_named_like_a_field_of_an_event(ff, sim):
    agent = agent_of(call("save", '{"index":"hunter2"}'), LOOK_UP, ANSWER)

    @agent.tool_plain
    async def save(index: SecretStr):
        return "saved"

    events = await events_of(await submit(ff, agent))
    assert (text_in(events), "hunter2" in repr(events)) == ("It costs 7 euros.", False)


@also_served
async def test_a_codec_hides_the_events(simulating, tmp_path):
    ff = FlowFabric(
        "memory://", codec=[Encrypt({"a": bytes(range(32))}), Offload(str(tmp_path), above=1_000)]
    )
    long = "confidential " * 3_000
    async with simulating(ff):
        run = await submit(ff, agent_of(LOOK_UP, ANSWER, result=long))
        events = await events_of(run)
        assert (text_in(events), results_in(events)[0].content) == ("It costs 7 euros.", long)
        for blob in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
            blob.unlink()  # No sweep keeps a blob for a frame.
        assert await events_of(run) == events


async def test_a_reader_without_the_codec_is_refused():
    store = FaultyStore(MemoryStore())
    store.close = store.now
    async with FlowFabric(store=store, codec=Encrypt({"a": bytes(range(32))})) as ff, working(ff):
        run = await submit(ff, agent_of(LOOK_UP, ANSWER))
        await ended(run)
    async with FlowFabric(store=store) as other:
        stored = b"".join([frame.payload async for frame in other.run(run.execution_id).stream()])
        assert stored
        assert not any(word in stored for word in (b"lamp", b"euros", b"look"))
        with pytest.raises(Undecodable, match="codec"):
            await events_of(other.run(run.execution_id))


async def test_only_a_models_events_make_their_step_interruptible(ff, sim):
    flags = []

    async def handle(context, events):
        await emit_events(context, events)
        flags.append(current_tries()[-1].is_interruptible)

    await (await submit(ff, agent_of(LOOK_UP, ANSWER, handler=handle))).result()
    assert flags == [True, False, False, True]
