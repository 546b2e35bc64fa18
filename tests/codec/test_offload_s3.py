"""``Offload`` with s3fs, against an S3 server on loopback."""

import os
import subprocess
import sys
import uuid

import moto.settings
import pytest
import s3fs
from moto.server import ThreadedMotoServer

from flowfabric import FlowFabric, Task
from flowfabric.codec import Encrypt, Offload, Undecodable
from flowfabric.engine.blob_sweeps import sweep
from flowfabric.errors import CodecUnavailable
from flowfabric.testing import simulate

pytestmark = pytest.mark.server


@pytest.fixture(scope="module")
def endpoint():
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    yield f"http://127.0.0.1:{server.get_host_and_port()[1]}"
    server.stop()


@pytest.fixture
def options(endpoint, monkeypatch):
    """The driver's options. Nothing of the machine's own configuration is used."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
    return {
        "endpoint_url": endpoint,
        "key": "made-up",
        "secret": "made-up",
        "client_kwargs": {"region_name": "eu-west-1"},
    }


@pytest.fixture
def url(options):
    bucket = uuid.uuid4().hex
    s3fs.S3FileSystem(**options).mkdir(bucket)
    return f"s3://{bucket}/blobs"


async def test_a_run_keeps_its_values_in_a_bucket_and_sweeps_remove_them(url, options):
    codec, large = Offload(url, **options), os.urandom(2_000_000)
    ff = FlowFabric(codec=[Encrypt({"one": bytes(32)}), codec])

    @ff.handler
    async def double(task: Task, data: bytes) -> bytes:
        copy = await task.step("copy", bytes, data)
        await task.sleep(60)
        return data + copy

    async with simulate(ff) as sim:
        assert codec.names() == set()
        assert await (await ff.submit(double, large)).result() == large * 2
        assert (await sweep(sim.engine.store, codec)).referenced == 3
        for _ in range(2):
            await sim.advance(3 * 86_400)
            await sweep(sim.engine.store, codec)
    assert codec.names() == set()


@pytest.mark.parametrize("chain", ["", "filecache::", "simplecache::"])
def test_processes_read_each_others_blobs_also_after_a_listing(url, options, chain):
    one = Offload(chain + url, above=0, **({"s3": options} if chain else options))
    other = Offload(url, above=0, **options, skip_instance_cache=True)
    assert other.decode(one.encode(b"first")) == b"first"
    assert len(one.names()) == 1
    reference = other.encode(b"second")
    assert one.decode(reference) == b"second"
    one.remove(one.names())
    with pytest.raises(Undecodable, match="is missing"):
        other.decode(reference)


async def test_a_server_that_refuses_requests_is_an_outage_and_loses_no_value(url, options, monkeypatch):
    ff = FlowFabric(codec=Offload(url, above=0, **options))
    echo = ff.handler(name="echo")(lambda text: text)
    async with simulate(ff) as sim:
        ended, waiting = await ff.submit(echo, "ended"), await ff.submit(echo, "waiting", delay=10)
        await ended.wait()
        with monkeypatch.context() as patch:
            patch.setattr(moto.settings, "INITIAL_NO_AUTH_ACTION_COUNT", 0)  # The made-up key is now checked.
            await sim.advance(12)
            assert await waiting.state() not in ("completed", "failed")
            with pytest.raises(CodecUnavailable):
                await ended.result()
        assert [await run.result() for run in (ended, waiting)] == ["ended", "waiting"]


FORKING = """
import asyncio, gc, os
from flowfabric.codec import Offload
from flowfabric.engine.codecs import Codecs

codecs = Codecs(Offload({url!r}, above=0, **{options!r}))

def store():
    asyncio.run(asyncio.wait_for(codecs.encode(b"value", "json"), 60))

store()
if (child := os.fork()) == 0:
    store()
    gc.collect()
    os._exit(0)
status = os.waitpid(child, 0)[1]
store()
print(status, len(codecs.offload.names()))
"""


@pytest.mark.subprocess
def test_a_forked_process_and_its_parent_both_reach_the_bucket(url, options):
    program = FORKING.format(url=url, options=options)
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert ended.stdout == "0 3\n", ended.stderr
