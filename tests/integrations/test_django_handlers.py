"""Handlers in a Django project: submitting them in a transaction, and their database connections."""

import asyncio
import io
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from asgiref.sync import SyncToAsync, sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.utils import timezone, translation

from flowfabric import Depends, FlowFabric, RunFailed, SyncTask, Task, sync
from flowfabric.errors import ExecutionNotFound, InvalidInput
from flowfabric.integrations.django import asubmit, submit
from flowfabric.integrations.django.backend import backend_of
from flowfabric.testing import crash_at_each_step, simulate
from tests.integrations.django_project import configure, tenant
from tests.support.polling import until
from tests.support.postgres import Server, server

pytestmark = pytest.mark.server


@pytest.fixture(autouse=True)
def project():
    configure()
    yield
    connection.close()


def total(prices: list[int], *, off: int = 0) -> int:
    return sum(prices) - off


@pytest.fixture(params=["default", "joined"])
def backend(request):
    """The store of ``default`` is in memory, and that of ``joined`` is in Django's database."""
    chosen = backend_of(request.param)
    chosen.ff.handler(total)
    yield chosen
    del chosen.ff.handlers["total"]
    chosen.stop()


def test_only_submissions_of_committed_blocks_exist(backend):
    handler = backend.ff.handlers["total"]
    with suppress(LookupError), transaction.atomic():
        rolled_back = submit(handler, [1], backend=backend.alias)
        raise LookupError
    with transaction.atomic():
        with suppress(LookupError), transaction.atomic():
            in_savepoint = submit(handler, [2], backend=backend.alias)
            raise LookupError
        kept = submit(handler.bind([3], off=1), backend=backend.alias, delay=3_600)
        promised_id = kept.execution_id
        with pytest.raises(ExecutionNotFound):
            kept.view()
    assert (kept.state(), kept.execution_id) == ("delayed", promised_id)
    for run in (rolled_back, in_savepoint):
        with pytest.raises(ExecutionNotFound):
            run.view()


def test_a_wrong_submission_is_refused_before_the_commit(backend):
    with transaction.atomic():
        for value, options in ((["one"], {}), ([1], {"lane": "q" * 65}), ([10**15] * 2**17, {})):
            with pytest.raises(InvalidInput):
                submit("total", value, backend=backend.alias, **options)
        kept = submit("total", [1], backend=backend.alias)
    assert kept.state() == "waiting"


def test_a_repeated_key_gives_the_existing_run_and_never_another_id(backend):
    first = submit("total", [1], backend=backend.alias, idempotency_key="order 1")
    with transaction.atomic():
        second = submit("total", [1], backend=backend.alias, idempotency_key="order 1")
        if backend.database is None:
            with pytest.raises(RuntimeError, match="until the transaction has committed"):
                _ = second.execution_id
    assert (second.execution_id, second.duplicate, first.duplicate) == (first.execution_id, True, False)


@pytest.mark.parametrize("backend", ["joined"], indirect=True)
def test_in_djangos_database_a_submission_needs_nothing_to_run_after_the_commit(backend):
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)  # later hooks are lost, as in a crash
        run = submit("total", [1], backend="joined")
    assert run.state() == "waiting"


def test_an_async_view_gets_an_async_run(backend):
    async def view():
        run = await asubmit("total", [1], backend=backend.alias)
        await sync_to_async(connections.close_all)()
        return await run.state()

    assert asyncio.run(view()) == "waiting"


def test_a_run_gets_the_values_of_its_submit_and_not_of_the_commit(backend):
    with simulate(backend.ff):
        with transaction.atomic():
            prices, token = [5], tenant.set("acme")
            run = submit(backend.ff.handlers["total"].bind(prices, off=1), backend=backend.alias)
            prices.append(100)
            tenant.reset(token)
        assert run.result() == 4
        assert len(list(backend.ff.runs(tags={"app.tenant": "acme"}))) == (backend.alias == "default")
    assert submit("total", [1], backend=backend.alias).state() == "waiting"


def test_a_handler_of_another_app_is_refused():
    with pytest.raises(ImproperlyConfigured, match="option 'app'"):
        submit(sync.FlowFabric("memory://").handler(total), [1])


def test_a_handler_may_submit_only_in_a_step(backend):
    @backend.ff.handler
    def outer(task: SyncTask) -> None:
        task.step("submit", lambda: submit("total", [1], backend=backend.alias).execution_id)
        submit("total", [2], backend=backend.alias)

    with simulate(backend.ff):
        with pytest.raises(RunFailed, match="Move it into a step"):
            backend.ff.submit(outer).result()
        assert len(list(backend.ff.runs(kind="total"))) == 1
    del backend.ff.handlers["outer"]


@pytest.mark.parametrize("backend", ["joined"], indirect=True)
def test_call_command_writes_to_its_streams_and_raises_with_the_exit_code(backend):
    run, out, err = submit("total", [1], backend="joined"), io.StringIO(), io.StringIO()
    call_command("flowfabric", "show", run.execution_id, "--json", backend="joined", stdout=out)
    assert run.execution_id in json.dumps(json.loads(out.getvalue()))
    with pytest.raises(CommandError) as raised:
        call_command("flowfabric", "show", stderr=err)
    assert (raised.value.returncode, "[usage]" in err.getvalue()) == (2, True)


# Connections


@pytest.fixture(scope="module")
def own_server():
    own = Server()
    yield own
    own.remove()


@pytest.fixture
def database(own_server, request, monkeypatch):
    """Add the alias ``own``, with persistent connections to a server that the test may restart."""
    changes = {"HOST": str(own_server.folder), "CONN_MAX_AGE": getattr(request, "param", None)}
    connections.settings["own"] = connections.settings["default"] | changes
    # The usual thread has served the runs of simulated crashes, which never end.
    with ThreadPoolExecutor(1) as thread:
        monkeypatch.setattr(SyncToAsync, "single_thread_executor", thread)
        yield own_server
        thread.submit(connections.close_all).result()
    del connections.settings["own"]


def backend_pid() -> int:
    with connections["own"].cursor() as cursor:
        return cursor.execute("SELECT pg_backend_pid()").fetchone()[0]


def in_handler() -> int:
    return backend_pid()


def in_step(task: SyncTask) -> int:
    return task.step("read", backend_pid)


def in_branch(task: SyncTask) -> int:
    return task.gather(backend_pid)[0]


def in_provider(pid: int = Depends(backend_pid)) -> int:
    return pid


async def in_to_thread(task: Task) -> int:
    return await task.step("read", asyncio.to_thread, backend_pid)


async def in_sync_to_async() -> int:
    return await sync_to_async(backend_pid)()


async def in_sync_to_async_step(task: Task) -> int:
    return await task.step("read", sync_to_async(backend_pid))


OWN_THREADS = [in_handler, in_step, in_branch, in_provider, in_to_thread]


@pytest.mark.slow
@pytest.mark.parametrize("function", [*OWN_THREADS, in_sync_to_async, in_sync_to_async_step])
async def test_a_run_survives_a_restart_of_the_database_before_it(database, function):
    ff = FlowFabric("memory://")
    handler = ff.handler(function)
    async with ff, ff.worker():
        first = await (await ff.submit(handler)).result(30)
        database.stop()
        database.start()
        assert await (await ff.submit(handler)).result(30) != first


@pytest.fixture
def drivers(database):
    """The driver's connections that Django opens during the test."""
    opened = []

    def note(connection, **_):
        opened.append(connection.connection)

    connection_created.connect(note)
    yield opened
    connection_created.disconnect(note)


def in_step_of_branch(task: SyncTask) -> int:
    return task.gather(backend_pid, lambda: in_step(task))[0]


def in_step_with_provider(task: SyncTask, _: int = Depends(backend_pid)) -> int:
    return in_step(task)


@pytest.mark.slow
@pytest.mark.parametrize(
    "function", [in_step, in_step_of_branch, in_step_with_provider, in_to_thread, in_sync_to_async_step]
)
async def test_a_crash_test_leaves_no_connection_open(drivers, ff, function):
    assert {type(crash.result) async for crash in crash_at_each_step(ff, ff.handler(function))} == {int}
    await until(lambda: drivers and all(driver.closed for driver in drivers))


@pytest.mark.slow
def test_a_crash_ends_an_open_transaction(drivers):
    ff = sync.FlowFabric("memory://")

    @ff.handler
    def work() -> bool:
        with transaction.atomic("own"), connections["own"].cursor() as cursor:
            cursor.execute("SET LOCAL lock_timeout = '20s'; SELECT pg_advisory_xact_lock(1)")
            if len(drivers) == 1:
                sim.crash()
        return True

    with simulate(ff) as sim:
        assert ff.submit(work).result()


async def test_a_crash_closes_the_connection_of_a_thread_that_waits_for_a_provider(drivers, ff, sim):
    async def crash_once(_: int = Depends(backend_pid)):
        if len(drivers) == 1:
            await sim.crash()

    @ff.handler
    def work(_: None = Depends(crash_once)): ...

    await (await ff.submit(work)).result()
    await until(lambda: drivers[0].closed)


async def test_a_simulation_leaves_the_tests_own_connection_open(database, ff):
    own, handler = await in_sync_to_async(), ff.handler(in_sync_to_async)
    async with simulate(ff):
        await (await ff.submit(handler)).result()
    assert await in_sync_to_async() == own


@pytest.mark.parametrize("function", OWN_THREADS)
async def test_a_thread_that_is_done_leaves_no_connection_open(database, function):
    opened = []

    def note(connection, **_):
        opened.append(connection.connection)

    connection_created.connect(note)
    ff = FlowFabric("memory://")
    handler = ff.handler(function)
    async with ff, ff.worker(), asyncio.timeout(30):
        await (await ff.submit(handler)).result()
        [driver] = opened
        while not driver.closed:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(("database", "count"), [(0, 2), (None, 1)], indirect=["database"])
async def test_sync_to_async_keeps_a_connection_within_a_run_and_obeys_conn_max_age_between_runs(
    database, count
):
    ff = FlowFabric("memory://")

    @ff.handler
    async def twice() -> list[int]:
        return [await sync_to_async(backend_pid)() for _ in range(2)]

    async with ff, ff.worker():
        pids = [pid for _ in range(2) for pid in await (await ff.submit(twice)).result(30)]
    assert len(set(pids)) == count


def test_the_next_try_of_a_step_gets_a_new_connection():
    ff, tries = sync.FlowFabric("memory://"), []

    def read() -> int:
        with connection.cursor() as cursor:
            tries.append(cursor.execute("SELECT pg_backend_pid()").fetchone()[0])
            if len(tries) == 1:
                server().run(f"SELECT pg_terminate_backend({tries[0]}, 5000)")
                raise OperationalError
        return len(tries)

    @ff.handler
    def report(task: SyncTask) -> int:
        return task.with_options(retries=1).step("read", read)

    with simulate(ff):
        assert ff.submit(report).result() == 2


def test_a_handler_of_another_app_is_refused_although_its_name_is_known(backend):
    other = sync.FlowFabric("memory://").handler(lambda prices: 0, name="total")
    with pytest.raises(ImproperlyConfigured, match="does not belong"):
        submit(other, [1], backend=backend.alias)


def locale(*_) -> str:
    return f"{translation.get_language()} {timezone.get_current_timezone_name()}"


async def async_locale() -> str:
    return locale()


def in_german():
    with translation.override("de"), timezone.override("Europe/Berlin"):
        yield


async def async_in_german():
    with translation.override("de"), timezone.override("Europe/Berlin"):
        yield


def locales_of_steps(task: SyncTask) -> list[str]:
    return [
        task.step("plain", locale),
        task.step("async", async_locale),
        task.with_options(timeout=30).step("limited", locale),
        *task.gather(lambda: task.with_options(timeout=30).step("branch", locale)),
        *task.map(locale, [1]),
    ]


def test_steps_and_branches_have_the_language_and_time_zone_of_their_caller():
    ff = sync.FlowFabric("memory://")

    @ff.handler
    def in_thread(task: SyncTask) -> list[str]:
        with translation.override("de"), timezone.override("Europe/Berlin"):
            return locales_of_steps(task)

    @ff.handler
    async def in_loop(task: Task) -> str:
        with translation.override(None), timezone.override("Europe/Berlin"):
            return await task.with_options(timeout=30).step("limited", locale)

    with simulate(ff):
        assert ff.submit(in_thread).result() == ["de Europe/Berlin"] * 5
        assert ff.submit(in_loop).result() == "None Europe/Berlin"
        assert ff.submit(ff.handler(locales_of_steps)).result() == [locale()] * 5


@pytest.mark.parametrize("provider", [in_german, async_in_german])
def test_steps_and_compensations_have_the_language_and_time_zone_that_a_dependency_activates(provider):
    ff, seen = sync.FlowFabric("memory://"), []

    @ff.handler
    def remind(task: SyncTask, _: None = Depends(provider)) -> None:
        task.on_rollback("undo", lambda: seen.append(locale()))
        seen.extend(locales_of_steps(task))
        raise LookupError

    with simulate(ff):
        ff.submit(remind).wait()
    assert seen == ["de Europe/Berlin"] * 11
