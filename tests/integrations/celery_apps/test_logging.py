"""What the logging signals set up sees the running task, in forked and spawned processes and in threads."""

import sys

import pytest

from tests.integrations.celery_apps.workers import worker

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime]

POOLS = {
    "forked": "",
    "spawned": "app.conf.worker_pool_start_method = 'spawn'",
    "threads": "app.conf.worker_pool = 'threads'",
}
LOGGING = """
import contextvars, logging
from celery.app.log import TaskFormatter
from celery.utils.log import get_task_logger

log, tenant = get_task_logger("shop"), contextvars.ContextVar("tenant", default="nobody")
signals.task_prerun.connect(lambda **_: tenant.set("acme"), weak=False)

def add_tenant(record):
    record.tenant = tenant.get()
    return True

def name_task(handler):
    handler.setFormatter(TaskFormatter("%(task_name)s %(task_id)s %(tenant)s %(message)s", use_color=False))
    handler.addFilter(add_tenant)
    return handler

def add_file(logger, name):
    logger.addHandler(name_task(logging.FileHandler(name)))

signals.after_setup_logger.connect(lambda logger, **_: add_file(logger, "root.log"), weak=False)
signals.after_setup_task_logger.connect(lambda logger, **_: add_file(logger, "task.log"), weak=False)
"""
BILL = "log.warning('billed')"
LINE = "evaluate order-7 acme billed"


def billed(path):
    return [
        line for line in path.read_text().splitlines() if line.endswith(" billed") or ": billed [" in line
    ]


@pytest.mark.parametrize("pool", POOLS)
def test_added_handlers_name_the_task_and_the_workers_output_keeps_its_line(tmp_path, pool):
    with worker(tmp_path, LOGGING + POOLS[pool]) as running:
        running.ask(BILL, task_id="order-7")
        running.stop()
    assert billed(tmp_path / "root.log") == billed(tmp_path / "task.log") == [LINE]
    assert ["celery_id=order-7" in line for line in billed(tmp_path / "worker.log")] == [True]


@pytest.mark.parametrize("pool", POOLS)
def test_a_receiver_can_change_the_workers_own_handler(tmp_path, pool):
    change = (
        "signals.after_setup_logger.connect(lambda logger, **_: name_task(logger.handlers[0]), weak=False)"
    )
    with worker(tmp_path, f"{LOGGING}{change}\n{POOLS[pool]}") as running:
        running.ask(BILL, task_id="order-7")
        running.stop()
    assert billed(tmp_path / "worker.log") == [LINE]


def test_the_handler_of_a_program_that_runs_a_worker_keeps_the_line_too(tmp_path):
    code = "import logging, shop; logging.basicConfig(format='- %(message)s'); "
    code += "shop.ff.run_worker(handle_signals=True)"
    with worker(tmp_path, LOGGING, [sys.executable, "-c", code]) as running:
        running.ask(BILL, task_id="order-7")
        running.stop()
    assert (billed(tmp_path / "root.log"), billed(tmp_path / "worker.log")) == ([LINE], ["- billed"])


MASKING = """
import logging

class Masking(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("4242", "[card]")

def add_file(logger, **_):
    logger.addHandler(handler := logging.FileHandler("root.log"))
    handler.setFormatter(Masking())

signals.after_setup_logger.connect(add_file)
"""


@pytest.mark.parametrize("pool", POOLS)
def test_what_an_added_handler_masks_is_masked_in_the_store(tmp_path, pool):
    with worker(tmp_path, MASKING + POOLS[pool]) as running:
        running.ask("logging.getLogger('shop').warning('billed 4242')")
        running.stop()
        [run] = running.ff.runs()
        assert [record.message for record in run.logs() if record.logger == "shop"] == ["billed [card]"]


INDEXES = """
import billiard, multiprocessing
from celery.utils.log import current_process_index

app.conf.worker_max_tasks_per_child, at_start = 1, []
signals.worker_process_init.connect(lambda **_: at_start.append(current_process_index()), weak=False)

def indexes(round):
    Path(f"{round}-{os.getpid()}").touch()
    while len(list(Path().glob(f"{round}-*"))) < 2:
        time.sleep(0.02)
    return [billiard.current_process().index, multiprocessing.current_process().index, *at_start]
"""


@pytest.mark.parametrize("pool", ["forked", "spawned"])
def test_each_process_has_an_index_that_its_replacement_takes_over(tmp_path, pool):
    with worker(tmp_path, INDEXES + POOLS[pool]) as running:
        for number in range(2):
            sent = [running.send(f"indexes({number})") for _ in range(2)]
            assert sorted(map(running.answer, sent)) == [[0, 0, 1], [1, 1, 2]]


@pytest.mark.parametrize("pool", ["forked", "spawned"])
def test_a_handler_that_setup_logging_has_removed_stays_removed(tmp_path, pool):
    code = "signals.setup_logging.connect(lambda **_: logging.root.handlers.clear(), weak=False)"
    with worker(tmp_path, f"{LOGGING}{code}\n{POOLS[pool]}") as running:
        running.ask(BILL)
        running.stop()
    assert "shop: billed" not in running.log()


BLOCKING_HANDLER = """
import asyncio, logging

class Rows(logging.Handler):
    def emit(self, record):
        Path("loop").write_text(str(asyncio._get_running_loop()))

logging.getLogger("celery.worker.strategy").setLevel(logging.INFO)
logging.getLogger("celery.worker.strategy").addHandler(Rows())
"""


def test_a_handler_of_celerys_log_is_not_called_on_the_event_loop(tmp_path):
    with worker(tmp_path, BLOCKING_HANDLER) as running:
        running.ask("1")
    assert (tmp_path / "loop").read_text() == "None"
