"""A pytest plugin with which two processes share the compilation of a fresh checkout.

Compiling takes half of the first collection. Every second process therefore walks the folders backwards, and
from the middle on finds the bytecode that the other has cached.
"""

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    worker = getattr(collector.config, "workerinput", {}).get("workerid", "gw0")
    if isinstance(collector, pytest.Directory) and int(worker.removeprefix("gw")) % 2:
        report.result.reverse()
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before the order is shuffled
def pytest_collection_modifyitems(config, items):
    """Give all processes the same order again, which xdist requires."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path.parts)
    return (yield)
