"""The store gets a record as the app's log handlers have masked it, and whole if they mask nothing."""

import asyncio
import copy
import html
import io
import json
import logging
import logging.config
import multiprocessing
import queue
import re
import threading
from contextlib import ExitStack
from decimal import Decimal
from logging.handlers import MemoryHandler, QueueHandler, QueueListener

import loguru
import pytest

from flowfabric import Task
from flowfabric.observability import log_watch
from flowfabric.observability.logs import JsonLines, TextLines

log = logging.getLogger("till")
CARD = "4242424242424242"
AWKWARD = 'paid "Zoë" <b> in C:\\new\n\tand 東京 😀'


def masked(text):
    return re.sub(r"\d{16}", "[card]", text)


class Masking(logging.Formatter):
    def format(self, record):
        return masked(super().format(record))


class MaskingTracebacks(logging.Formatter):
    def formatException(self, ei):  # noqa: N802
        return masked(super().formatException(ei))


class Json(logging.Formatter):
    def format(self, record):
        entry = record.msg if isinstance(record.msg, dict) else {"message": record.getMessage()}
        trace = {"error": self.formatException(record.exc_info)} if record.exc_info else {}
        return json.dumps(entry | trace, default=str)


class Rewriting(logging.Formatter):
    def __init__(self, rewrite):
        super().__init__()
        self.rewrite = rewrite

    def format(self, record):
        return self.rewrite(super().format(record))


class MaskingInFormat(logging.StreamHandler):
    def format(self, record):
        return masked(super().format(record))


class MaskingInEmit(logging.StreamHandler):
    def emit(self, record):
        super().emit(masked_copy(record))


class Sending(logging.Handler):
    """It formats nothing, like the handler of an error tracker."""

    def emit(self, record):
        pass


def mask_in_place(record):
    record.msg, record.args = masked(record.getMessage()), ()
    return True


def masked_copy(record):
    mask_in_place(own := copy.copy(record))
    return own


def new_record(record):
    return logging.makeLogRecord({"msg": masked(record.getMessage()), "levelno": record.levelno})


def without_cards(record):
    return CARD not in record.getMessage()


def output(formatter=None, *filters, kind=logging.StreamHandler, level=0):
    handler = kind() if kind is Sending else kind(io.StringIO())
    handler.setFormatter(formatter)
    handler.setLevel(level)
    handler.filters = list(filters)
    return handler


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def behind_queue(stack):
    def behind_queue(*handlers, records=None):
        records = records or queue.SimpleQueue()
        stack.enter_context(QueueListener(records, *handlers, respect_handler_level=True))
        return QueueHandler(records)

    return behind_queue


@pytest.fixture
def stored(ff, sim, monkeypatch):
    """Return the stored messages of a run. Its log handlers are added after the worker has started."""

    async def stored(work, *handlers):
        monkeypatch.setattr(log, "handlers", list(handlers))
        monkeypatch.setattr(log, "propagate", False)
        log.setLevel(logging.INFO)
        works.append(work)
        run = await ff.submit(logging_run)
        await run.result()
        return [record.message for record in await run.logs()]

    works = []

    @ff.handler
    async def logging_run() -> None:
        works.pop()()

    yield stored
    log.setLevel(logging.NOTSET)


def charge():
    log.info("charging %s", CARD)
    log.info("done")


def decline():
    try:
        try:
            raise ValueError(f"bad card {CARD}")  # noqa: TRY301
        except ValueError as error:
            raise RuntimeError(AWKWARD) from error
    except RuntimeError:
        log.exception("declined")


MASKS = {
    "formatter": lambda: [output(Masking())],
    "filter": lambda: [output(None, mask_in_place)],
    "filter with a copy": lambda: [output(logging.Formatter("%(asctime)s %(message)s"), masked_copy)],
    "filter with a new record": lambda: [output(None, new_record)],
    "filter before JSON": lambda: [output(Json(), masked_copy)],
    "filter of a handler that formats nothing": lambda: [output(None, masked_copy, kind=Sending)],
    "format of a subclass": lambda: [output(kind=MaskingInFormat)],
    "emit of a subclass": lambda: [output(kind=MaskingInEmit)],
    "first of two": lambda: [output(Masking()), output()],
    "second of two": lambda: [output(Json()), output(None, mask_in_place)],
    "formatter above the level": lambda: [output(Masking(), level=logging.ERROR)],
    "filter above the level": lambda: [output(None, mask_in_place, level=logging.ERROR)],
    "target of a buffer": lambda: [MemoryHandler(2, target=output(Masking()))],
}


@pytest.mark.central
@pytest.mark.parametrize("way", MASKS)
@pytest.mark.parametrize("is_queued", [False, True], ids=["directly", "queued"])
async def test_a_masked_message_is_stored_as_it_was_written(stored, behind_queue, way, is_queued):
    handlers = [behind_queue(*MASKS[way]())] if is_queued else MASKS[way]()
    assert await stored(charge, *handlers) == ["charging [card]", "done"]


async def test_a_masked_line_is_stored_with_its_masked_fields(stored):
    formatter = Masking("%(levelname)s %(message)s %(card)s")

    def work():
        log.info("charging %s", CARD, extra={"card": CARD})
        log.info("done", extra={"card": CARD})

    assert await stored(work, output(formatter)) == ["INFO charging [card] [card]", "done"]


async def test_what_any_handler_masks_is_masked(stored):
    names = Rewriting(lambda line: line.replace("Ada Byron", "[name]"))
    found = await stored(lambda: log.info("Ada Byron pays with %s", CARD), output(Masking()), output(names))
    assert found == ["[name] pays with ***"]


@pytest.mark.parametrize("is_queued", [False, True], ids=["directly", "queued"])
async def test_a_record_is_dropped_only_if_all_handlers_drop_it(stored, behind_queue, is_queued):
    def arranged(*handlers):
        return [behind_queue(*handlers)] if is_queued else handlers

    dropping = output(None, without_cards), logging.NullHandler(), output(level=logging.ERROR)
    assert await stored(charge, *arranged(*dropping)) == ["done"]
    assert await stored(charge, *arranged(*dropping, output())) == [f"charging {CARD}", "done"]


@pytest.mark.parametrize("formatter", [Masking(), MaskingTracebacks()], ids=["format", "formatException"])
async def test_a_masked_traceback_is_stored_as_it_was_written(stored, formatter):
    handler = output(formatter)
    [found] = await stored(decline, handler, output(Json()))
    assert (found, "bad card [card]" in found) == (handler.stream.getvalue().strip(), True)


async def test_a_traceback_that_is_masked_inside_json_is_stored_as_that_line(stored):
    class MaskingJson(Json):
        def format(self, record):
            return masked(super().format(record))

    [found] = await stored(decline, output(), output(MaskingJson()))
    assert "bad card [card]" in json.loads(found)["error"]


async def test_a_traceback_is_left_out_only_if_no_handler_writes_it(stored):
    short = output(Rewriting(lambda line: line.partition("\n")[0]))
    assert await stored(decline, short) == ["declined"]
    assert await stored(decline, short, output()) == await stored(decline, output())


async def test_a_handler_that_only_names_the_error_masks_no_traceback(stored):
    class Alert(logging.Formatter):
        def format(self, record):
            return f"{record.getMessage()} ({record.exc_info[0].__name__})"

    assert await stored(decline, output(Alert()), output()) == await stored(decline, output())


async def test_a_handler_that_writes_the_traceback_itself_keeps_it_in_the_store(stored):
    class Mailing(logging.Handler):
        """It formats as Django's ``AdminEmailHandler`` does."""

        def emit(self, record):
            short = copy.copy(record)
            short.exc_info = short.exc_text = None
            self.format(short)

    assert await stored(decline, Mailing()) == await stored(decline, output())


@pytest.mark.library
@pytest.mark.server  # urllib3 binds a socket when it is imported
async def test_sentry_does_not_count_as_a_handler_that_writes_a_dropped_record(stored):
    from sentry_sdk.integrations.logging import BreadcrumbHandler

    assert await stored(charge, output(None, without_cards), BreadcrumbHandler()) == ["done"]


async def test_a_masked_value_of_a_structured_message_is_not_stored(stored):
    class WithoutPin(Json):
        def format(self, record):
            return json.dumps(record.msg | {"pin": "-"})

    found = await stored(lambda: log.info({"event": "paid", "pin": 4711}), output(WithoutPin()))
    assert found == ['{"event": "paid", "pin": "-"}']


HARMLESS = {
    "JSON": lambda: [output(Json())],
    "our JSON": lambda: [output(JsonLines(), bool)],
    "no message": lambda: [output(logging.Formatter("%(levelname)s"), bool)],
    "colours": lambda: [output(Rewriting(lambda line: re.sub(r"(\w+)", "\x1b[1m\\1\x1b[0m", line)))],
    "HTML": lambda: [output(Rewriting(html.escape))],
    "one line": lambda: [output(Rewriting(ascii))],
    "prefixes": lambda: [output(Rewriting(lambda line: line.replace("\n", "\ntill | ")))],
    "no format": lambda: [output(kind=Sending)],
    "a high level": lambda: [output(Json(), lambda _: False, level=logging.CRITICAL)],
    "a buffer": lambda: [MemoryHandler(2, target=output(Json()))],
    "a queue without a listener": lambda: [QueueHandler(queue.Queue())],
    "no output": lambda: [logging.NullHandler()],
}


@pytest.mark.central
@pytest.mark.parametrize("way", HARMLESS)
async def test_handlers_that_mask_nothing_change_nothing(stored, behind_queue, way):
    def work():
        log.info("%s with password=hunter22", AWKWARD, extra={"more": 1}, stack_info=True)
        log.info({"event": AWKWARD, "sums": [Decimal(3), None], "is_paid": True})
        decline()
        log.error("all failed", exc_info=ExceptionGroup("both", [KeyError("a"), OSError(2, "gone")]))

    plain = await stored(work, output())
    assert plain[0] == f"{AWKWARD} with password=***"
    assert await stored(work, *HARMLESS[way]()) == plain
    if way != "a high level":
        assert await stored(work, behind_queue(*HARMLESS[way]())) == plain


async def test_the_workers_own_format_stays_out_of_the_store(stored):
    found = await stored(lambda: log.info("%s password=hunter22", AWKWARD), output(TextLines(), bool))
    assert found == [f"{AWKWARD} password=***"]


@pytest.mark.realtime
async def test_a_real_worker_waits_for_a_listener_without_blocking_its_loop(ff, behind_queue, monkeypatch):
    def slowly(record):
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), loop).result()
        return masked_copy(record)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(log_watch, "LISTENER_PATIENCE_S", 60)
    monkeypatch.setattr(log, "handlers", [behind_queue(output(None, slowly))])
    handler = ff.handler(name="sync")(lambda: log.warning(CARD))
    async with ff, ff.worker():
        run = await ff.submit(handler)
        await run.result()
        assert [record.message for record in await run.logs()] == ["[card]"]


async def test_a_filter_runs_once_for_each_record(stored, behind_queue, monkeypatch):
    monkeypatch.setattr(log_watch, "LISTENER_PATIENCE_S", 60)
    seen = []

    def count(record):
        seen.append(record.getMessage())
        return True

    await stored(lambda: log.info("one"), output(None, count), behind_queue(output(None, count)))
    assert seen == ["one", "one"]


async def test_a_stalled_listener_holds_no_run_up_and_its_masks_apply(stored, behind_queue, monkeypatch):
    class Stalled(logging.Handler):
        def emit(self, record):
            go_on.wait(60)

    monkeypatch.setattr(log_watch, "LISTENER_PATIENCE_S", 0.01)
    go_on = threading.Event()
    try:
        found = await stored(charge, behind_queue(Stalled(), output(Masking())))
    finally:
        go_on.set()
    assert found == ["charging [card]", "done"]


async def test_the_listener_of_a_dict_config_masks(stored, stack):
    configurator = logging.config.DictConfigurator({"handlers": {"out": output(Masking())}})
    handler = configurator.configure_handler({"class": "logging.handlers.QueueHandler", "handlers": ["out"]})
    assert await stored(charge, handler) == ["charging [card]", "done"]
    stack.enter_context(handler.listener)
    assert await stored(charge, handler) == ["charging [card]", "done"]


@pytest.mark.subprocess
async def test_the_listener_of_a_queue_that_pickles_masks(stored, behind_queue):
    handler = behind_queue(output(Masking()), records=multiprocessing.Queue())
    assert await stored(charge, handler) == ["charging [card]", "done"]


@pytest.mark.slow
async def test_a_patcher_of_loguru_masks(stored, stack):
    class Intercept(logging.Handler):
        def emit(self, record):
            patched = loguru.logger.patch(lambda one: one.update(message=masked(one["message"])))
            patched.info(record.getMessage())

    stack.callback(loguru.logger.remove, loguru.logger.add(io.StringIO()))
    assert await stored(charge, Intercept()) == ["charging [card]", "done"]


async def test_logging_is_left_as_it_was(ff, simulating, monkeypatch, behind_queue):
    def methods():
        kinds = logging.Logger, logging.Handler, MaskingInFormat, QueueHandler, QueueListener
        return [dict(vars(kind)) for kind in kinds]

    monkeypatch.setattr(log, "handlers", [behind_queue(output(kind=MaskingInFormat))])
    before = methods()
    async with simulating(ff):
        run = await ff.submit(ff.handler(name="sync")(lambda: log.warning(CARD)))
        await run.result()
        assert [record.message for record in await run.logs()] == ["[card]"]
    assert methods() == before


def charge_in_process(way):
    own = logging.getLogger(f"till.{way}")
    own.handlers = {
        "worker": [],
        "formatter": [output(Masking())],
        "filter": [output(Json()), output(None, mask_in_place)],
        "drop": [output(None, without_cards)],
    }[way]
    own.warning("charging %s", CARD)


@pytest.mark.subprocess
@pytest.mark.slow
async def test_the_handlers_of_a_pool_process_and_of_its_worker_mask(ff, sim, monkeypatch):
    @ff.handler
    async def pooled(task: Task, way: str) -> None:
        await task.with_options(process=True).step("charge", charge_in_process, way)

    found = {}
    for way in ("worker", "formatter", "filter", "drop"):
        monkeypatch.setattr(logging.root, "handlers", [output(Masking())] if way == "worker" else [])
        run = await ff.submit(pooled, way)
        await run.result()
        found[way] = [record.message for record in await run.logs()]
    assert found == dict.fromkeys(("worker", "formatter", "filter"), ["charging [card]"]) | {"drop": []}  # noqa: RUF024
