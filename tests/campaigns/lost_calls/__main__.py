"""Lose every call of every scenario on every store. The arguments go to pytest."""

import os
import sys
from pathlib import Path

import pytest

if __name__ == "__main__":
    os.environ["ALL_LOST_CALLS"] = "1"
    parallel = ["-n", os.environ.get("JOBS", "3"), "--dist", "worksteal"]
    sys.exit(pytest.main([str(Path(__file__).parent), *parallel, *sys.argv[1:]]))
