"""A program that runs a module like ``python -m``, and keeps each simulation's store for ``debug_all``.

The stores are the files ``simulation-N.db`` in the current folder.
"""

import itertools
import os
import runpy
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

if __name__ == "__main__":
    folder = sys.path[0] = str(Path.cwd())
    urls = (f"sqlite:///{folder}/simulation-{number}.db?synchronous=NORMAL" for number in itertools.count())
    os.environ["FF_RETENTION"] = "off"  # A simulation may last longer than runs are kept.
    del sys.argv[0]
    with patch("flowfabric.testing.simulation.runner.scratch_url", lambda _: nullcontext(next(urls))):
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
