"""``check``."""

import asyncio
import sys
from types import SimpleNamespace

import pytest

from flowfabric import FlowFabric, Task


def app_with(step, url):
    app = FlowFabric(url)

    @app.handler(version=2)
    async def order(task: Task) -> None:
        sys.stdout.write("noise\n")
        await task.step(step.lower(), int)
        await task.wait_for_signal("go")

    return app


@pytest.fixture
def waiting(shell, monkeypatch):
    """The id of an order that was charged. The module ``releases`` has apps to check it with."""
    apps = {
        name: app_with(step, shell.url)
        for name, step in {"same": "charge", "renamed": "bill", "broken": None}.items()
    }
    monkeypatch.setitem(sys.modules, "releases", SimpleNamespace(**apps))

    async def begin(ff):
        async with ff, ff.worker(), asyncio.timeout(60):
            run = await ff.submit("order")
            async for event in ff.subscribe("lease", after="start"):
                if event.change == "released":
                    break
            return run.execution_id

    return asyncio.run(begin(apps["same"]))


@pytest.mark.slow
def test_an_execution_that_would_be_held_back_is_listed_and_fails_the_check(shell, waiting):
    assert shell.run("check", "releases:same") == (0, "")
    assert shell.run("check", "releases:renamed")[0] == 1
    found = shell.json("check", "releases:renamed")
    assert found["execution_id"] == waiting
    assert found["reason"].startswith("'bill' would run")
    assert shell.state(waiting) == "suspended"


def test_executions_that_cannot_be_checked_are_named(shell, waiting):
    shell.submit("other")
    assert shell.run("check", "releases:broken") == (0, "")
    assert f"not checked: {waiting}" in shell.err
    assert "not checked: 1 of kind 'other'" in shell.err
