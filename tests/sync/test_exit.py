"""An app that is still in use while the interpreter ends."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.subprocess

PROGRAM = """
import atexit
from flowfabric.sync import FlowFabric

ff = FlowFabric("sqlite:///work.db")
ff.start()
atexit.register(ff.stop)
atexit.register(lambda: print(ff.submit("farewell").state()))
"""


@pytest.mark.slow
def test_an_app_submits_and_stops_at_exit(tmp_path):
    command = [sys.executable, "-c", PROGRAM]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=True)
    assert (ended.stdout, ended.stderr) == ("waiting\n", "")
