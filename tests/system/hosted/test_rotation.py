"""Passwords that change while an application runs, on every kind of server."""

import asyncio
import itertools
import os
import subprocess
import sys

import pytest

from flowfabric import FlowFabric, errors
from flowfabric.audit import audit
from flowfabric.cli.exits import LIMIT_REACHED
from tests.support.polling import until
from tests.system.hosted.load import double
from tests.worker.probes import probed

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]


def without_password(servers, place):
    return servers.url(place).replace(":old@", "@")


@pytest.mark.parametrize("source", ["file", "function"])
async def test_no_call_fails_and_no_run_is_lost_while_passwords_change(servers, tmp_path, source, caplog):
    (file := tmp_path / "password").write_text("old\n")
    url = without_password(servers, tmp_path)
    login = {"url": f"{url}&password_file={file}"}
    if source == "function":
        login = {"url": url, "password": lambda: file.read_text().strip()}
    serving, runs = FlowFabric(**login), []
    serving.handler(double)

    async def produce():
        for number in itertools.count():
            runs.append(await client.submit("double", number))
            await asyncio.sleep(0.01)

    async def go_on():
        wanted = len(runs) + 15
        await until(lambda: len(runs) >= wanted)

    async with FlowFabric(**login) as client, serving, serving.worker():
        async with asyncio.TaskGroup() as tasks:
            producing = tasks.create_task(produce())
            for password in ("s3cret-1", "s3cret-2"):
                await go_on()
                servers.set_password(password)
                (tmp_path / "next").write_text(f"{password}\n")
                (tmp_path / "next").replace(file)
                await go_on()
                servers.disconnect()
            await go_on()
            producing.cancel()
        assert [await run.result(30) for run in runs] == [2 * number for number in range(len(runs))]
        assert (await audit(client.engine)).violations == ()
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize("trouble", ["raises", "hangs"])
async def test_a_function_that_fails_is_an_outage_once_no_connection_is_left(
    servers, tmp_path, trouble, caplog
):
    caplog.set_level("DEBUG")
    works = True

    async def password():
        if not works and trouble == "hangs":
            await asyncio.Event().wait()
        if not works:
            raise RuntimeError("the vault said s3cret")
        return "old"

    async def names_the_function():
        """The first calls may still find a connection that was cut."""
        with pytest.raises(errors.StoreUnreachable) as raised:
            await ff.submit("double", 5)
        return "the password function" in str(raised.value)

    ff = FlowFabric(f"{without_password(servers, tmp_path)}&timeout_ms=2000", password=password)
    ff.handler(double)
    async with probed(ff, lease_s=2) as (probes, _):
        works = False
        servers.disconnect(spare=1)
        runs = await asyncio.gather(*(ff.submit("double", number) for number in range(5)))
        servers.disconnect()
        await until(names_the_function)
        await probes.become(200, 503)
        works = True
        await probes.become(200, 200)
        assert [await run.result(30) for run in runs] == [0, 2, 4, 6, 8]
    assert "s3cret" not in caplog.text


APP = """
from flowfabric.sync import FlowFabric

ff = FlowFabric(password=lambda: "old")


@ff.handler
def job() -> None:
    pass
"""


@pytest.mark.subprocess
@pytest.mark.parametrize("started", ["postgres"], indirect=True)
@pytest.mark.parametrize("has_url", [False, True])
async def test_commands_with_an_app_use_its_function_unless_their_url_has_a_password(
    servers, tmp_path, has_url
):
    (tmp_path / "shop.py").write_text(APP)
    own = ["--url", servers.url(tmp_path)] if has_url else []
    async with FlowFabric(servers.url(tmp_path)) as ff:
        run = await ff.submit("job")
    for words in (["worker", "--max-runs", "1"], ["check"], ["debug", run.execution_id]):
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "flowfabric", words[0], "shop:ff", *words[1:], *own],
            cwd=tmp_path,
            env=os.environ | {"FF_URL": without_password(servers, tmp_path)},
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert "password" not in done.stderr
        assert done.returncode == (LIMIT_REACHED if words[0] == "worker" else 0), done.stderr
