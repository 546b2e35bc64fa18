"""In a process forked from one with a started app, the app works or raises with the reason."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from flowfabric.sync import FlowFabric
from tests.server.threaded import served_from_a_thread
from tests.support import postgres, valkey

PROGRAM = Path(__file__).with_name("forking.py")
THREADED = Path(__file__).with_name("threaded_children.py")
OPEN_AT_FORK = "was open when this process was forked"
ALL_IS_WELL = ["waiting waiting {'tokens': 9}", "waiting"]
IN_MEMORY = "in the memory of the process that this one was forked from"


def after_fork(url: str, *arguments: str, program: Path = PROGRAM) -> list[str]:
    """What the forked process prints, then the first one."""
    done = subprocess.run(
        [sys.executable, str(program), url, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize(
    "url_at",
    [
        lambda place: postgres.durable_server().url(schema=postgres.schema_of(place)),
        lambda place: valkey.server().url(prefix=valkey.prefix_of(place)),
    ],
    ids=["postgres", "valkey"],
)
def test_a_forked_process_reopens_the_store_of_a_server(
    url_at: Callable[[Path], str], tmp_path: Path
) -> None:
    assert after_fork(url_at(tmp_path)) == ALL_IS_WELL


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.slow
def test_a_forked_process_has_connections_of_its_own_to_a_server() -> None:
    with served_from_a_thread() as url:
        assert after_fork(url) == ALL_IS_WELL


@pytest.mark.subprocess
@pytest.mark.slow
@pytest.mark.parametrize(("url", "why"), [("sqlite:///{}/work.db", OPEN_AT_FORK), ("memory://", IN_MEMORY)])
def test_a_forked_process_is_told_why_it_cannot_use_a_store(url: str, why: str, tmp_path: Path) -> None:
    told, afterwards = after_fork(url.format(tmp_path))
    assert why in told
    assert afterwards == "waiting"


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.slow
@pytest.mark.parametrize("caller", ["submit", "start", "celery"])
@pytest.mark.parametrize("how", ["hooks", "no hooks"])
def test_calls_wait_while_the_app_restarts_after_a_fork(how: str, caller: str, tmp_path: Path) -> None:
    url = postgres.durable_server().url(schema=postgres.schema_of(tmp_path))
    assert after_fork(url, how, caller, program=THREADED) == ["sent"] * 16
    with FlowFabric(url) as ff:
        assert [ff.runs(kind=kind).count() for kind in ("parent", "child", "prepare")] == [2, 16, 3]


@pytest.mark.subprocess
@pytest.mark.slow
@pytest.mark.parametrize("how", ["hooks", "no hooks"])
def test_every_thread_is_told_that_the_file_was_open_at_the_fork(how: str, tmp_path: Path) -> None:
    told = after_fork(f"sqlite:///{tmp_path}/work.db", how, "submit", program=THREADED)
    assert [OPEN_AT_FORK in line for line in told] == [True] * 16


@pytest.mark.subprocess
@pytest.mark.slow
def test_uwsgis_workers_can_use_the_file_to_which_its_master_has_sent_a_celery_message(
    tmp_path: Path,
) -> None:
    url = f"sqlite:///{tmp_path}/work.db"
    assert after_fork(url, "uwsgi", "celery", program=THREADED) == ["sent"] * 16
    with FlowFabric(url) as ff:
        assert [ff.runs(kind=kind).count() for kind in ("parent", "child", "prepare")] == [2, 16, 4]
