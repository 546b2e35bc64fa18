"""Which records are stored with which run, and the app's own redaction."""

import asyncio
import inspect
import logging
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import httpx
import loguru
import pytest

from flowfabric import FlowFabric, Task, errors
from flowfabric.worker import logs as capture

log = logging.getLogger("shop")
CARD = "4111 1111 1111 1111"


@pytest.fixture(autouse=True)
def _enabled(caplog):
    caplog.set_level(logging.INFO)


async def messages(simulating, ff, handler):
    handler = ff.handler(name="logging")(handler)
    async with simulating(ff):
        run = await ff.submit(handler)
        await run.result()
        return [record.message for record in await run.logs()]


def installed(package, source):
    """Return the function ``work`` of an installed package with this source."""
    module = {"__name__": f"{package}.jobs", "logging": logging}
    exec(compile(source, f"/venv/lib/site-packages/{package}/jobs.py", "exec"), module)  # noqa: S102
    return module["work"]


@pytest.mark.parametrize(("asked", "count"), [((), 0), (["httpx"], 1), (["http"], 0)])
async def test_a_librarys_records_below_warning_are_stored_only_on_request(simulating, asked, count):
    async def fetch() -> None:
        async with httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(204))) as client:
            await client.get("http://maps.example/?api_key=q7Zx41LmPw90RtYb")
        installed("mailer", "def work(): logging.info('sent'); logging.warning('bounced')")()

    stored = await messages(simulating, FlowFabric("memory://", library_logs=asked), fetch)
    assert stored == [
        *['HTTP Request: GET http://maps.example/?api_key=*** "HTTP/1.1 204 No Content"'] * count,
        "bounced",
    ]


async def test_an_installed_package_that_defines_a_handler_is_no_library(simulating, ff):
    work = installed("billing", "async def work(): logging.getLogger('audit').info('charged')")
    assert await messages(simulating, ff, work) == ["charged"]


async def test_a_record_that_a_logging_library_relays_is_the_apps(simulating, ff):
    async def relayed() -> None:
        installed("structlog", "def work(): logging.getLogger('audit').info('charged')")()
        installed("structlog", "def work(): logging.getLogger('httpx').info('fetched')")()

    assert await messages(simulating, ff, relayed) == ["charged"]


def without_cards(text):
    log.warning("a redaction may log")
    return re.sub(r"(\d{4} ){3}\d{4}", "[card]", text)


class CardFormatter(logging.Formatter):
    def format(self, record):
        return without_cards(super().format(record))


async def pay() -> None:
    log.error("declined %s", CARD, exc_info=ValueError(f"{CARD} password=hunter22"))


@pytest.mark.parametrize("redact", [without_cards, CardFormatter()], ids=["function", "formatter"])
async def test_the_apps_redaction_applies_to_messages_and_tracebacks(simulating, redact):
    stored = await messages(simulating, FlowFabric("memory://", redact_logs=redact), pay)
    assert stored == ["declined [card]\nValueError: [card] password=***"]


async def test_a_redaction_that_fails_stores_no_text_and_does_not_fail_the_run(simulating):
    stored = await messages(simulating, FlowFabric("memory://", redact_logs=float), pay)
    assert stored == ["the message is not stored, because redact_logs raised ValueError"]


@pytest.mark.central
@pytest.mark.parametrize(
    "options", [{"library_logs": "httpx"}, {"library_logs": [log]}, {"redact_logs": "x"}]
)
def test_an_option_of_the_wrong_type_is_refused(options):
    with pytest.raises(errors.InvalidInput, match=next(iter(options))):
        FlowFabric("memory://", **options)


@pytest.mark.parametrize("ending", [ValueError, asyncio.CancelledError, None])
async def test_a_task_that_outlives_its_step_logs_into_no_run(simulating, ff, ending):
    go, tasks = asyncio.Event(), []

    async def serve():
        await go.wait()
        log.info("for another run")

    async def start():
        tasks.append(asyncio.create_task(serve()))
        log.info("own")
        if ending:
            raise ending

    async def release():
        go.set()
        await asyncio.wait(tasks)

    async def handler(task: Task) -> None:
        with suppress(ValueError, asyncio.CancelledError):
            await task.step("start", start)
        await task.step("release", release)

    assert await messages(simulating, ff, handler) == ["own"]


async def test_a_thread_that_inherits_a_context_logs_only_into_the_run_that_calls_it(
    simulating, ff, monkeypatch
):
    def start(thread, start=threading.Thread.start):
        """Start a thread as free-threaded Python does."""
        thread._context = copy_context()
        start(thread)

    monkeypatch.setattr(capture, "THREADS_INHERIT_CONTEXT", True)
    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr(threading.main_thread(), "_context", None, raising=False)

    @ff.handler
    async def first() -> None:
        await asyncio.get_running_loop().run_in_executor(pool, log.info, "first")
        await asyncio.to_thread(log.info, "first again")
        pool.submit(log.info, "of an unknown run").result()
        await (await ff.submit(second, idempotency_key="second")).result()

    @ff.handler
    async def second() -> None:
        for executor in (pool, None):
            await asyncio.get_running_loop().run_in_executor(executor, log.info, "second")

    with ThreadPoolExecutor(1) as pool:
        async with simulating(ff):
            run = await ff.submit(first)
            await run.result()
            other = await ff.submit(second, idempotency_key="second")
            assert [record.message for record in await run.logs()] == ["first", "first again"]
            assert [record.message for record in await other.logs()] == ["second", "second"]


@pytest.mark.slow
async def test_loguru_attributes_an_intercepted_record_to_the_code_that_logged_it(
    simulating, ff, monkeypatch
):
    class Intercept(logging.Handler):
        def emit(self, record):
            callers = [frame.filename for frame in inspect.stack(0)[1:]]
            depth = 1 + next(index for index, name in enumerate(callers) if name != logging.__file__)
            loguru.logger.opt(depth=depth).info(record.getMessage())

    async def charge() -> None:
        log.info("charged")

    origins = []
    monkeypatch.setattr(log, "handlers", [Intercept()])
    sink = loguru.logger.add(lambda message: origins.append(message.record["function"]))
    try:
        assert await messages(simulating, ff, charge) == ["charged"]
    finally:
        loguru.logger.remove(sink)
    assert origins == ["charge"]
