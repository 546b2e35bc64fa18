"""The pytest plugin that adapts the suite to Windows and macOS.

It leaves out tests with the marker ``posix`` on Windows.
"""

import asyncio
import importlib
import os
import signal
import sys

import pytest

from flowfabric.util import platform

IS_WINDOWS = os.name == "nt"
uvloop = asyncio if IS_WINDOWS else importlib.import_module("uvloop")
"""The module of the event loop that a worker prefers."""


def pytest_configure():
    platform.raise_descriptor_limit()
    if sys.platform == "darwin":  # A socket's path has at most 104 bytes, of which the default takes half.
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")  # noqa: S108 - pytest makes a private folder in it
    if IS_WINDOWS:  # There, `os.kill` would end pytest without calling a handler.
        kill = os.kill
        os.kill = lambda pid, number: signal.raise_signal(number) if pid == os.getpid() else kill(pid, number)


@pytest.hookimpl(trylast=True)  # after the suite has been divided
def pytest_collection_modifyitems(config, items):
    if not IS_WINDOWS:
        return
    for item in items:
        if item.get_closest_marker("server"):
            item.add_marker(pytest.mark.posix("the tests' database servers listen on Unix sockets"))
        if "uvloop" in item.name:
            item.add_marker(pytest.mark.posix("uvloop"))
    left_out = {item for item in items if item.get_closest_marker("posix")}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
