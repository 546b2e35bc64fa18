"""Only tasks that run again after a crash are claimed ahead of the processes."""

import pytest

from tests.integrations.celery_apps.workers import worker
from tests.support.polling import block_until

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime]

NO_TIME_PASSES = """
from flowfabric.worker import prefetch
prefetch.RECENT_S = prefetch.SHORT_S = prefetch.GIVE_BACK_S = 10**6
app.conf.worker_concurrency = 1

@ff.handler
async def ping():
    pass

def block():
    Path("blocked").touch()
    while not Path("go").exists():
        time.sleep(0.005)
"""
LATE = "app.conf.task_acks_late = True"


def behind_a_blocked_task(running):
    """Send a task that finds no process, and return its id and its run."""
    for _ in range(3):
        running.ask("1")
    running.send("block()")
    block_until((running.folder / "blocked").exists)
    task_id = running.send("2")
    running.ff.submit("ping").result(60)
    [run] = running.ff.runs(tags={"celery_id": task_id})
    return task_id, run


@pytest.mark.parametrize(
    ("code", "state"),
    [
        ("", "waiting"),
        (f"{LATE}\n@app.task(acks_late=False)\ndef early(): pass", "waiting"),
        (f"{LATE}\n@app.task(rate_limit='5/s')\ndef limited(): pass", "waiting"),
        ("OPTIONS['rerun'] = True", "active"),
    ],
    ids=["early", "mixed", "rate limit", "rerun"],
)
def test_a_task_is_prefetched_only_if_all_tasks_may_wait(tmp_path, code, state):
    with worker(tmp_path, NO_TIME_PASSES + code) as running:
        task_id, run = behind_a_blocked_task(running)
        assert run.state() == state
        (tmp_path / "go").touch()
        assert running.answer(task_id) == 2


def test_revoke_reaches_a_prefetched_task(tmp_path):
    with worker(tmp_path, NO_TIME_PASSES + LATE) as running:
        task_id, run = behind_a_blocked_task(running)
        assert run.state() == "active"
        running.app.control.revoke(task_id)
        (tmp_path / "go").touch()
        assert run.wait(60).public_state == "cancelled"
        assert task_id not in (tmp_path / "answers").read_text()
