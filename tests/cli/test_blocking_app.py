"""``flowfabric worker`` with an app of ``flowfabric.sync``."""

import subprocess
import sys

import pytest

from flowfabric.sync import FlowFabric

pytestmark = pytest.mark.subprocess

APP = """
from flowfabric.sync import FlowFabric

ff = FlowFabric("sqlite:///work.db")
ff.on_start(lambda: ff.create_budget("team", hard={"tokens": 7}))

@ff.handler
def limits():
    return ff.budget("team").status().hard_limits
"""


@pytest.mark.realtime
@pytest.mark.slow
def test_handlers_of_a_blocking_app_run_and_can_call_their_app(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    command = [sys.executable, "-m", "flowfabric", "worker", "app:ff"]
    with FlowFabric(f"sqlite:///{tmp_path}/work.db") as ff, subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            assert ff.submit("limits").result(timeout=60) == {"tokens": 7}
        finally:
            worker.terminate()
    assert worker.returncode == 0
