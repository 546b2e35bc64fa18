"""``check``."""

import asyncio
import itertools
import sys
from types import SimpleNamespace

import pytest

from flowfabric import Depends, Fatal, FlowFabric, SyncTask, Task, step, sync
from flowfabric.codec import Encrypt
from tests.support.editions import earlier_workers


def app_with(name, url):
    app = FlowFabric(url)

    @app.handler(version=2)
    async def order(task: Task) -> None:
        sys.stdout.write("noise\n")
        if name is None:
            raise Fatal("closed")
        await task.step(name, int)
        await task.wait_for_signal("go")

    return app


async def begin(ff):
    async with ff, ff.worker(), asyncio.timeout(60):
        run = await ff.submit("order")
        async for event in ff.subscribe("lease", after="start"):
            if event.change == "released" and event.execution_id == run.execution_id:
                break
        return run.execution_id


@pytest.fixture
def waiting(shell, monkeypatch):
    """The id of an order that was charged. The module ``releases`` has apps to check it with."""
    apps = {
        name: app_with(step_name, shell.url)
        for name, step_name in {"same": "charge", "renamed": "bill", "broken": None}.items()
    }
    monkeypatch.setitem(sys.modules, "releases", SimpleNamespace(**apps))

    return asyncio.run(begin(apps["same"]))


@pytest.mark.slow
def test_an_execution_that_would_be_held_back_is_listed_and_fails_the_check(shell, waiting):
    assert shell.run("check", "releases:same") == (0, "")
    assert shell.run("check", "releases:renamed")[0] == 1
    found = shell.json("check", "releases:renamed")
    assert found["execution_id"] == waiting
    assert found["reason"].startswith("'bill' would run")
    assert shell.state(waiting) == "suspended"


@pytest.mark.slow
@pytest.mark.parametrize(("name", "code"), [("charge", 0), ("bill", 1)])
def test_a_declared_step_is_checked_by_its_name_and_does_not_run(shell, waiting, name, code):
    app, effects = FlowFabric(shell.url), []

    @step(name=name, undo=effects.append)
    async def charge() -> int:
        effects.append("charged")
        return 0

    @app.handler(version=2)
    async def order(task: Task) -> None:
        await charge()
        await task.wait_for_signal("go")

    sys.modules["releases"].declared = app
    assert (shell.run("check", "releases:declared")[0], effects) == (code, [])
    assert "not checked" not in shell.err


@pytest.mark.slow
def test_a_dependency_of_the_worker_is_opened_once_for_all_runs(shell, waiting):
    app, events = FlowFabric(shell.url), []
    for _ in range(2):
        asyncio.run(begin(app_with("charge", shell.url)))

    async def connect():
        events.append("opened")
        yield
        sys.stdout.write("noise\n")
        events.append("closed")

    @app.handler(version=2)
    async def order(task: Task, _pool: None = Depends(connect, scope="worker")) -> None:
        await task.step("charge", int)
        await task.wait_for_signal("go")

    sys.modules["releases"].pooled = app
    assert (shell.run("check", "releases:pooled"), events) == ((0, ""), ["opened", "closed"])
    assert "3 unfinished runs checked" in shell.err


@pytest.mark.slow
def test_executions_that_cannot_be_checked_are_named(shell, waiting):
    shell.submit("other")
    assert shell.run("check", "releases:broken") == (0, "")
    assert f"not checked: {waiting}" in shell.err
    assert "not checked: 1 of the handler 'other'" in shell.err


INSERTED = {
    "nothing": lambda _: asyncio.sleep(0),
    "a note": lambda task: task.note(stage="new"),
    "tags": lambda task: task.set_tags({"stage": "new"}),
    "a compensation": lambda task: task.on_rollback("undo", int),
    "a reading of the clock": lambda task: task.now(),
}


@pytest.fixture(params=[None, Encrypt({"k": bytes(range(32))})], ids=["plain", "encrypted"])
def check(shell, monkeypatch, request):
    """Begin a run of a handler without a version, and return a function that checks it with another body."""

    def app_of(body, **options):
        app = FlowFabric(shell.url, codec=request.param, **options)

        @app.handler
        async def order(task: Task) -> None:
            await body(task)
            await task.sleep(3_600)

        return app

    def check(body, *flags, **options):
        monkeypatch.setitem(sys.modules, "release", SimpleNamespace(ff=app_of(body, **options)))
        return shell.run("check", "release:ff", *flags)

    asyncio.run(begin(app_of(lambda task: task.step("charge", str, 100))))
    return check


@pytest.mark.slow
@pytest.mark.parametrize("inserted", INSERTED)
def test_a_renamed_step_fails_the_check_without_a_version(check, inserted):
    async def body(task):
        await INSERTED[inserted](task)
        await task.step(name, charges.append, 100)

    charges, name = [], "pay"
    code, printed = check(body)
    assert code == 1
    assert all(word in printed for word in ("'pay'", "'charge' was renamed", "inserted", "version="))
    name = "charge"
    assert (check(body), charges) == ((0, ""), [])


@pytest.mark.slow
def test_drift_fails_the_check_unless_strictness_is_off(check):
    def body(task):
        return task.step("charge", str, 101)

    assert check(body, strict=False) == (0, "")
    for code, printed in (check(body), check(body, "--strict", strict=False)):
        assert (code, "drift: unchanged code gives 'charge'" in printed) == (1, True)


@pytest.mark.slow
def test_drift_in_a_run_with_earlier_rules_fails_only_a_check_with_the_flag(shell, monkeypatch):
    app, amounts = FlowFabric(shell.url), itertools.count()

    @app.handler
    async def order(task: Task) -> None:
        await task.step("charge", str, next(amounts))
        await task.sleep(3_600)

    with earlier_workers():
        asyncio.run(begin(app))
    monkeypatch.setitem(sys.modules, "release", SimpleNamespace(ff=app))
    assert shell.run("check", "release:ff") == (0, "")
    assert shell.run("check", "release:ff", "--strict")[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize("inserted", ["usage", "notes"])
def test_a_run_whose_steps_cannot_be_compared_is_not_counted_as_checked(check, shell, inserted):
    async def body(task):
        await (task.report_usage(tokens=1) if inserted == "usage" else asyncio.sleep(0, task.notes))
        await task.step("pay", int)

    assert check(body) == (0, "")
    assert "a new call comes before 'charge'" in shell.err
    assert "0 unfinished runs checked" in shell.err


@pytest.mark.slow
@pytest.mark.parametrize("app_class", [FlowFabric, sync.FlowFabric], ids=["async", "sync"])
@pytest.mark.parametrize(
    ("kind", "step", "code"), [("mail", "charge", 0), ("mail", "pay", 1), ("post", "charge", 1)]
)
def test_a_handler_that_submits_is_checked(shell, monkeypatch, *, app_class, kind, step, code):
    def app_of(app, kind, step):
        async def in_loop(task: Task) -> None:
            await app.submit(kind, lane="other")
            await task.step(step, int)
            await task.sleep(3_600)

        def in_thread(task: SyncTask) -> None:
            app.submit(kind, lane="other")
            task.step(step, int)
            task.sleep(3_600)

        app.handler(name="order")(in_loop if isinstance(app, FlowFabric) else in_thread)
        return app

    asyncio.run(begin(app_of(FlowFabric(shell.url), "mail", "charge")))
    monkeypatch.setitem(sys.modules, "release", SimpleNamespace(ff=app_of(app_class(shell.url), kind, step)))
    assert shell.run("check", "release:ff")[0] == code
    assert "1 unfinished runs checked" in shell.err
    assert "post" not in shell.run("list")[1]


@pytest.mark.slow
@pytest.mark.parametrize("has_step", [True, False])
def test_code_that_raises_before_the_runs_wait_fails_the_check(shell, monkeypatch, has_step):
    def release(*fields):
        app = FlowFabric(shell.url, strict=True)

        @app.handler
        async def order(task: Task) -> None:
            answer = await task.step("extract", lambda: {"vendor": "x"}) if has_step else {"vendor": "x"}
            [answer[name] for name in fields]
            try:
                int("none")
            except ValueError:
                await task.wait_for_signal("go")

        return app

    apps = SimpleNamespace(old=release("vendor"), new=release("vendor", "iban"))
    monkeypatch.setitem(sys.modules, "releases", apps)
    asyncio.run(begin(apps.old))
    assert shell.run("check", "releases:old") == (0, "")
    code, output = shell.run("check", "releases:new")
    assert (code, "raised before the wait that the run is in" in output) == (1, True)
