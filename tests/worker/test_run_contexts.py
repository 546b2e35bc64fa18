"""A run's changes to its context, and to Sentry's scopes, reach its own error report and no other run."""

import asyncio
import logging
from contextvars import ContextVar

import pytest
import sentry_sdk
from asgiref.sync import sync_to_async
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from flowfabric import Depends, Failure, FlowFabric, SyncTask, Task
from flowfabric.contracts.states import PublicState
from tests.support.polling import until
from tests.worker.stage import PATIENCE_S, until_state, working

pytestmark = pytest.mark.library

customer = ContextVar("customer", default=None)
sentry_sdk.get_isolation_scope()  # A pool process gets its scope when it imports the app.


def mark() -> list[str]:
    """Name a customer in every way, and return the ways in which one was named before."""
    own, current = sentry_sdk.get_isolation_scope(), sentry_sdk.get_current_scope()
    found = {"variable": customer.get(), "user": own._user, "extra": current._extras}
    found["breadcrumb"] = any(crumb["message"] == "7" for crumb in own._breadcrumbs)
    ways = [way for way, value in found.items() if value]
    customer.set("7")
    sentry_sdk.set_user({"id": "7"})
    sentry_sdk.add_breadcrumb(message="7")
    current.set_extra("customer", "7")
    return ways


async def in_loop():
    return mark()


def in_provider(ways=Depends(mark)):
    return ways


def in_branch(task: SyncTask):
    return task.gather(mark)[0]


async def in_to_thread():
    return await asyncio.to_thread(mark)


async def in_executor():
    return await asyncio.get_running_loop().run_in_executor(None, mark)


async def in_sync_to_async():
    return await sync_to_async(mark)()


async def in_resident(task: Task):
    ways = mark()
    await task.wait_for_signal("go")
    return ways


async def in_process(task: Task):
    return await task.with_options(process=True).step("mark", mark)


IN_WORKER = [in_loop, mark, in_provider, in_branch, in_to_thread, in_executor, in_sync_to_async]


def fail_afterwards():
    yield
    raise OSError


@pytest.fixture
def events(monkeypatch):
    events = []

    class InMemory(Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    unpatched = logging.Logger.callHandlers
    monkeypatch.setattr(logging.Logger, "callHandlers", unpatched)  # Sentry never removes its patch.
    sentry_sdk.init(
        "http://key@127.0.0.1/1",
        transport=InMemory,
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
        default_integrations=False,
        release="1",
    )
    if logging.Logger.callHandlers is unpatched:
        LoggingIntegration.setup_once()
    yield events
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@pytest.mark.parametrize("function", [*IN_WORKER, pytest.param(in_process, marks=pytest.mark.subprocess)])
async def test_a_run_finds_nothing_of_earlier_runs(ff, events, function):
    handler = ff.handler(function)
    with sentry_sdk.isolation_scope():
        async with ff, working(ff, processes=1):
            assert [await (await ff.submit(handler)).result(PATIENCE_S) for _ in range(3)] == [[], [], []]


@pytest.mark.parametrize("function", [*IN_WORKER, in_resident])
async def test_a_report_has_the_workers_tags_and_only_its_own_runs_user(events, function):
    ff = FlowFabric("memory://", dependencies=[Depends(fail_afterwards)])

    @ff.handler
    async def hook(failure: Failure): ...

    handler = ff.handler(on_failure=hook, resident=function is in_resident)(function)
    with sentry_sdk.isolation_scope() as scope:
        scope.set_tag("region", "north")
        async with ff, working(ff, journal_cache_min_entries=0):
            run = await ff.submit(handler)
            if function is in_resident:
                await until_state(run, PublicState.SUSPENDED)
                await run.signal("go")
            await until(lambda: len(events) == 2)
    assert {event["tags"]["region"] for event in events} == {"north"}
    users = {run.execution_id in str(event["logentry"]): event.get("user") for event in events}
    assert users == {True: {"id": "7"}, False: None}
