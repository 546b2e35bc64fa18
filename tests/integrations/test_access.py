"""The integrations' access to an app."""

import ast
import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import FlowFabric, sync
from flowfabric.integrations.access import access_to, call_outside_loop
from tests.project.tree import ROOT

APPS = pytest.mark.parametrize("kind", [FlowFabric, sync.FlowFabric], ids=["async", "sync"])


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/work.db"


def submit(access):
    access.call(lambda: access.app.submit("job"))


def count(access):
    return access.call(lambda: access.app.runs().count())


@APPS
def test_concurrent_first_calls_open_the_store_once(kind, url):
    ff, starts, together = kind(url), [], threading.Barrier(4)
    ff.on_start(lambda: starts.append("start"))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: (together.wait(), submit(access_to(ff))), range(4)))
    assert (count(access_to(ff)), starts) == (4, ["start"])
    access_to(ff).close()
    with pytest.raises(RuntimeError, match="not started"):
        _ = access_to(ff).app.engine


def test_closing_does_not_wait_for_the_first_start(url):
    """A fork closes the store, and ``on_start`` may fork."""
    access = access_to(ff := sync.FlowFabric(url))
    ff.on_start(access.close)
    submit(access)
    assert count(access) == 1
    access.close()


def test_a_call_works_inside_the_sync_apps_own_loop(url):
    access = access_to(sync.FlowFabric(url))

    async def nested():
        submit(access)
        call_outside_loop(lambda: submit(access))

    access.call(nested)
    assert count(access) == 2
    access.close()


async def test_a_call_that_blocks_the_loop_of_a_private_store_is_refused():
    async with FlowFabric("memory://") as ff:
        assert access_to(ff).blocked_store_loop() is asyncio.get_running_loop()
        with pytest.raises(RuntimeError, match="would deadlock"):
            submit(access_to(ff))
        assert await asyncio.to_thread(count, access_to(ff)) == 0


@pytest.mark.slow
def test_no_other_integration_module_uses_a_private_name_of_an_app():
    apps = FlowFabric("memory://"), sync.FlowFabric("memory://")
    private = {name for app in apps for name in dir(app) if name.startswith("_") and "__" not in name}
    private -= {"_inner", "_sender"}  # Runs have these too.
    found = [
        f"{path.name}:{node.lineno} {node.attr}"
        for path in (ROOT / "src/flowfabric/integrations").rglob("*.py")
        if path.name != "access.py"
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Attribute) and node.attr in private and ast.unparse(node.value) != "self"
    ]
    assert found == []
