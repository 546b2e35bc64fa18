"""Codecs whose bucket or key service is slow or down."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import Fatal, FlowFabric, RunFailed, SyncTask, Task, errors
from flowfabric.codec import Encrypt, Offload, Undecodable, Unencodable
from flowfabric.contracts.leases import ClaimBatchArgs, ReadNextClaimArgs
from flowfabric.core.payloads.coded_payloads import CODED
from flowfabric.engine import codecs
from flowfabric.engine.blob_sweeps import sweep
from flowfabric.task.leases import engine as leased_engine
from tests.app.clients import explain
from tests.support.dry_runs import dry_run
from tests.support.polling import until
from tests.support.simulations import on

LARGE = "x" * 2_000


class Bucket(Offload):
    """Its reads raise ``error`` or wait for ``answers``, and its next writes raise ``write_errors``."""

    error = None

    def __init__(self, folder):
        super().__init__(folder, above=1_000)
        self.answers, self.reads, self.write_errors = threading.Event(), [], []
        self.answers.set()

    def decode(self, data):
        self.reads.append(data)
        self.answers.wait()
        if self.error is not None:
            raise self.error
        return super().decode(data)

    def _write(self, name, data):
        if self.write_errors:
            raise self.write_errors.pop()
        super()._write(name, data)


@pytest.fixture
def bucket(tmp_path):
    bucket = Bucket(tmp_path / "blobs")
    yield bucket
    bucket.answers.set()


@pytest.fixture
def ff(bucket):
    ff = FlowFabric("memory://", codec=[Encrypt({"one": bytes(32)}), bucket])

    @ff.handler
    async def echo(text: str) -> str:
        return text

    @ff.handler(lock="kept")
    async def produce(task: Task) -> str:
        await task.set_state(LARGE)
        return LARGE

    @ff.handler
    async def with_step(task: Task) -> None:
        await task.step("copy", str, LARGE)

    return ff


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(leased_engine, "CODEC_PATIENCE_S", 0)


# A slow codec


@on("memory", "http")
@pytest.mark.parametrize("part", ["input", "upstream", "child", "new step", "resuming signal"])
async def test_a_runs_own_values_outlast_an_outage(sim, ff, bucket, part):
    once = [LARGE]

    @ff.handler(retries=0)
    async def main(task: Task, text: str) -> str:
        if part == "upstream":
            return (await task.inputs())["first"]
        if part == "child":
            return await task.call(ff.handlers["produce"])
        if part == "new step":
            return await task.step("once", once.pop)
        if part == "resuming signal":
            await task.wait_for_signal("go")
            return (await task.resume_signals())[0].payload.decode().strip('"')
        return text

    await begin_outage(ff, bucket)
    flow = ff.flow("pair")
    member = flow.add(main, LARGE if part == "input" else "", after=flow.add("produce", name="first"))
    run = (await ff.submit_flow(flow)).member(member)
    if await sim.waits(run):
        await run.signal("go", LARGE)
    await outlast(sim, ff, bucket, run)
    assert await run.result() == LARGE


@pytest.mark.parametrize("call", ["child", "submission", "submission in a step", "signal"])
async def test_what_a_run_sends_outlasts_a_failed_write(sim, ff, bucket, call):
    @ff.handler(retries=0)
    async def main(task: Task) -> None:
        other = await ff.submit("echo", "", delay=60)
        bucket.write_errors.append(ConnectionError("no answer"))
        if call == "child":
            await task.call(ff.handlers["echo"], LARGE)
        elif call == "signal":
            await other.signal("go", LARGE)
        elif call == "submission":
            await ff.submit("echo", LARGE)
        else:
            await task.step("submit", submit)

    async def submit() -> None:
        await ff.submit("echo", LARGE)

    assert (await (await ff.submit(main)).wait()).public_state == "completed"
    assert bucket.names()


@pytest.mark.slow
async def test_a_stalled_bucket_with_no_thread_left_stops_no_other_run(bucket, monkeypatch):
    monkeypatch.setattr(codecs, "THREADS_MAX", 2)
    ff = FlowFabric("memory://", codec=[Encrypt({"one": bytes(32)}), bucket])
    echo = ff.handler(name="echo")(lambda text: text)
    async with ff, ff.worker():
        bucket.answers.clear()
        stalled = await ff.submit_many(echo, [LARGE] * 3)
        await until(lambda: len(bucket.reads) == 2)
        assert await (await ff.submit(echo, "small")).result(60) == "small"
        bucket.answers.set()
        assert [await run.result(60) for run in stalled] == [LARGE] * 3


@pytest.mark.slow
async def test_a_lease_is_renewed_while_its_input_is_read_and_the_worker_can_stop(ff, bucket):
    bucket.answers.clear()
    async with ff:
        run = await ff.submit("echo", LARGE)
        async with ff.worker(lease_ttl_ms=1_000) as worker:
            await until(lambda: bucket.reads and worker.leases)
            [lease] = worker.leases
            claimed_at = lease.asked_at
            await until(lambda: lease.asked_at > claimed_at)
            worker.stop(at_once=True)
        bucket.answers.set()
        async with ff.worker():
            assert await run.result(60) == LARGE


@pytest.mark.slow
async def test_codecs_and_sweeps_need_no_thread_of_the_default_pool(ff, bucket):
    loop, release = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    async with ff, ff.worker():
        await (await ff.submit("produce")).wait()
        blocking = loop.run_in_executor(None, release.wait)
        try:
            async with asyncio.timeout(60):
                assert await (await ff.submit("echo", LARGE)).result() == LARGE
                assert (await sweep(ff.engine.store, bucket)).referenced == 4
        finally:
            release.set()
            await blocking


async def test_a_claim_through_the_low_level_api_is_decoded(ff):
    async with ff:
        await ff.submit("echo", LARGE)
        claiming = ClaimBatchArgs(
            lanes=("default",),
            worker_id="own",
            worker_instance_id="own-1",
            lease_ttl_ms=30_000,
            encodings=frozenset({CODED}),
        )
        [claim] = (await ff.engine.execute(claiming)).claims
    assert claim.input_payload == f'"{LARGE}"'.encode()


# A codec that fails


async def flow_result(ff):
    flow = ff.flow("one")
    flow.add("produce", name="only")
    return (await (await ff.submit_flow(flow)).result())["only"]


async def run_result(ff):
    return await (await ff.submit("produce")).result()


async def state(ff):
    await (await ff.submit("produce")).wait()
    return await ff.state("kept")


async def step_result(ff):
    bucket = ff._codecs.offload
    return (await ff.run(bucket.run_with_step).steps())[0].result


READS = pytest.mark.parametrize("read", [flow_result, run_result, state, step_result])


async def begin_outage(ff, bucket, error=None):
    bucket.run_with_step = (run := await ff.submit("with_step")).execution_id
    await run.wait()
    bucket.error = error or ConnectionError("no answer")


async def outlast(sim, ff, bucket, run):
    await sim.advance(2)
    sentence = (await explain(ff, run)).sentence
    assert ("codec" in sentence, "does not fit" in sentence) == (True, False), sentence
    assert "code" not in sentence.split()
    bucket.error = None


@READS
async def test_a_reader_gets_a_retryable_error_in_an_outage_and_undecodable_for_a_lost_blob(
    sim, ff, bucket, read
):
    await begin_outage(ff, bucket)
    with pytest.raises(errors.CodecUnavailable, match="offload") as raised:
        await read(ff)
    assert (raised.value.retryable, raised.value.__cause__) == (True, bucket.error)
    bucket.error = Undecodable("the blob is missing")
    with pytest.raises(Undecodable):
        await read(ff)


async def test_a_reader_that_needs_no_value_is_answered_in_an_outage(sim, ff, bucket):
    await begin_outage(ff, bucket)
    run = await ff.submit("produce")
    await run.wait()
    assert await run.state() == "completed"


@pytest.mark.exhaustive
@pytest.mark.usefixtures("impatient")
@READS
@pytest.mark.parametrize("place", ["handler", "step", "handler without a task", "compensation"])
async def test_a_read_of_another_runs_value_outlasts_an_outage(sim, ff, bucket, read, place):
    seen = []

    async def look():
        seen.append(await read(ff))

    async def with_task(task: Task) -> None:
        if place == "compensation":
            await task.on_rollback("look", look)
            raise Fatal("undo")
        await (task.step("look", look) if place == "step" else look())

    main = ff.handler(name="main", retries=0)(look if place == "handler without a task" else with_task)
    await begin_outage(ff, bucket)
    run = await ff.submit(main)
    await outlast(sim, ff, bucket, run)
    view = await run.wait()
    assert (seen, view.failure_reason) == (
        [LARGE],
        "flowfabric.Fatal: undo" if place == "compensation" else "",
    )


async def failed_input(ff):
    return (await ff.run(ff._codecs.offload.failed_run).view()).input.decode("latin-1").strip('"')


@pytest.mark.slow
@pytest.mark.parametrize("read", [flow_result, run_result, state, step_result, failed_input])
async def test_a_value_whose_blob_is_missing_for_a_while_is_not_journalled_without_it(sim, ff, bucket, read):
    @ff.handler(retries=0)
    async def fail(text: str) -> None:
        raise Fatal("no")

    @ff.handler(retries=0)
    async def main(task: Task) -> str:
        return await read(ff)

    bucket.failed_run = (await (await ff.submit(fail, LARGE)).wait()).execution_id
    await begin_outage(ff, bucket, Undecodable("the blob is missing"))
    run = await ff.submit(main)
    await outlast(sim, ff, bucket, run)
    assert await run.result() == LARGE


@pytest.mark.slow
async def test_a_sync_handlers_step_outlasts_an_outage(sim, ff, bucket, impatient):
    @ff.handler(retries=0)
    def main(task: SyncTask) -> str:
        return task.step("look", lambda: asyncio.run(ff.state("kept")))

    await (await ff.submit("produce")).wait()
    await begin_outage(ff, bucket)
    run = await ff.submit(main)
    await outlast(sim, ff, bucket, run)
    assert await run.result() == LARGE


async def test_a_run_whose_input_was_never_read_is_bound_to_no_version(sim, ff, bucket):
    ff.handler(name="versioned", version=1)(lambda text: 1)
    await begin_outage(ff, bucket)
    run = await ff.submit("versioned", LARGE)
    await outlast(sim, ff, bucket, run)
    assert (await ff.engine.execute(ReadNextClaimArgs(execution_id=run.execution_id))).version == 0


@pytest.mark.slow
async def test_a_short_outage_repeats_no_running_step(sim, ff, bucket, monkeypatch):
    monkeypatch.setattr(leased_engine, "CODEC_PATIENCE_S", 600)
    tries = []

    async def work():
        tries.append(1)
        return await ff.state("kept")

    @ff.handler
    async def main(task: Task) -> str:
        return await task.step("work", work)

    await (await ff.submit("produce")).wait()
    await begin_outage(ff, bucket)
    bucket.reads.clear()
    run = await ff.submit(main)
    await until(lambda: len(bucket.reads) > 1)
    bucket.error = None
    assert (await run.result(), tries) == (LARGE, [1])


@pytest.mark.slow
@pytest.mark.parametrize("part", ["input", "step", "state", "write"])
async def test_a_rollback_outlasts_an_outage(sim, ff, bucket, part):
    undone = []

    def undo(value):
        undone.append(value)
        if part == "write":
            bucket.write_errors.append(ConnectionError("no answer"))
        return LARGE if part == "write" else None

    @ff.handler(lock="kept")
    async def main(task: Task, text: str) -> None:
        value = await task.step("book", str, LARGE if part == "step" else text)
        await task.on_rollback("undo", undo, await task.state() if part == "state" else value)
        bucket.error = None if part == "write" or undone or has_failed else ConnectionError("no answer")
        raise Fatal("undo")

    has_failed = False
    await (await ff.submit("produce")).wait()
    run = await ff.submit(main, LARGE if part in ("input", "write") else "")
    if part != "write":
        await outlast(sim, ff, bucket, run)
        assert not undone
    has_failed = True
    with pytest.raises(RunFailed) as raised:
        await run.result()
    assert (undone, raised.value.details["reason"]) == ([LARGE], "flowfabric.Fatal: undo")


@pytest.mark.parametrize("call", ["child", "submission"])
async def test_a_value_that_a_codec_refuses_is_no_outage(sim, ff, bucket, call):
    @ff.handler(retries=0)
    async def main(task: Task) -> None:
        bucket.write_errors.append(Unencodable("too large"))
        await (task.call(ff.handlers["echo"], LARGE) if call == "child" else ff.submit("echo", LARGE))

    with pytest.raises(RunFailed, match="too large"):
        await (await ff.submit(main)).result()


async def test_a_handler_is_held_back_while_a_blob_of_a_flows_result_is_missing(sim, ff, bucket):
    @ff.handler(retries=0)
    async def main(task: Task) -> str:
        return await flow_result(ff)

    await begin_outage(ff, bucket, Undecodable("the blob is missing"))
    run = await ff.submit(main)
    await outlast(sim, ff, bucket, run)
    assert await run.result() == LARGE


async def test_a_check_in_an_outage_does_not_blame_the_code(sim, ff, bucket):
    run = await ff.submit("echo", LARGE, delay=60)
    bucket.error = ConnectionError("no answer")
    with pytest.raises(errors.CodecUnavailable):
        await dry_run(sim.engine, ff.handlers, ff.namespace, run.execution_id)


async def test_a_reason_is_withheld_whatever_its_message_begins_with(sim, ff):
    @ff.handler
    async def main(task: Task) -> None:
        try:
            raise Undecodable("the value (hush) is wrong")  # noqa: TRY301
        except Undecodable as error:
            task._runtime.leased.hold_back(str(error))

    run = await ff.submit(main)
    await sim.settle()
    sentence = (await explain(ff, run)).sentence
    assert ("Held back" in sentence, "hush" in sentence) == (True, False)


async def test_a_submitter_gets_a_retryable_error_in_an_outage(sim, ff, bucket):
    bucket.write_errors.append(error := OSError("down"))
    with pytest.raises(errors.CodecUnavailable, match="offload") as raised:
        await ff.submit("echo", LARGE)
    assert (raised.value.__cause__, await ff.runs().count()) == (error, 0)


async def test_a_sweep_reports_an_outage_of_its_bucket(sim, bucket, monkeypatch):
    def names():
        raise OSError("down")

    monkeypatch.setattr(bucket, "names", names)
    with pytest.raises(errors.CodecUnavailable, match="OSError: down"):
        await sweep(sim.engine.store, bucket)
