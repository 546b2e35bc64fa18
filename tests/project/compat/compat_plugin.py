"""The pytest plugin that is copied into a release's tree. It selects tests, and writes their outcomes.

A test whose own code needs an inner name that is gone has the outcome ``unjudged``.
"""

import functools
import json
import re
import traceback
from pathlib import Path
from types import ModuleType

import pytest

TREE = Path(__file__).parent
ALWAYS = ("tests/project/docs/", "tests/project/examples/", "tests/client/transactions/")
"""The tests that run even if they need a server."""
USES = """call getattr setattr getitem iter len contains eq lt gt le ge add radd sub rsub mul rmul truediv
floordiv index str instancecheck"""


class Gone(BaseException):
    """A test has used an inner name that no longer exists."""


def stand_in(dotted):
    """Return an object that raises when it is used, so that the other tests of its module still run."""

    def refuse(_, name=None, *arguments, **keywords):
        is_probe = isinstance(name, str) and name.startswith(("_", "pytest"))
        raise AttributeError(name) if is_probe else Gone(dotted)

    return type(
        "StandIn", (), {"__hash__": object.__hash__, **{f"__{use}__": refuse for use in USES.split()}}
    )()


def missing_inner_name(error):
    """Return the inner name whose absence has raised this error in a test's own code, or an empty text."""
    if error is None or isinstance(error, Gone):
        return str(error or "")
    if in_handler := re.search(r"compat_plugin\.Gone: ([\w.]+)", str(error)):
        return in_handler[1]
    if isinstance(error, (AttributeError, ImportError)) and error.__traceback__:
        place = Path(traceback.extract_tb(error.__traceback__)[-1].filename)
        name, owner = "".join(re.findall(r"'([\w.]+)'", str(error))[-1:]), getattr(error, "obj", None)
        module = owner.__name__ if isinstance(owner, ModuleType) else str(getattr(owner, "__module__", ""))
        is_in_test = place.is_relative_to(TREE / "tests") and module.startswith("flowfabric")
        if (is_in_test or place.name == "monkeypatch.py") and name not in settings()["public"]:
            return name
    return missing_inner_name(error.__cause__)


@functools.cache
def settings():
    return json.loads((TREE / "compat_settings.json").read_text(encoding="utf-8"))


def write_outcome(test, outcome, detail=""):
    with (TREE / "compat_outcomes.jsonl").open("a", encoding="utf-8") as file:
        file.write(json.dumps([test, outcome, " ".join(detail.split())[:200]]) + "\n")


def pytest_configure(config):
    config.addinivalue_line("markers", "always: runs whatever it needs")


def pytest_itemcollected(item):
    if item.nodeid.startswith(ALWAYS):
        item.add_marker("always")


def pytest_collection_modifyitems(items):
    if only := set(settings()["only"]):
        items[:] = [item for item in items if item.nodeid in only]


def pytest_exception_interact(call, report):
    error = call.excinfo.value
    if name := missing_inner_name(error):
        write_outcome(report.nodeid, "unjudged", name)
        return
    if isinstance(error, pytest.Collector.CollectError):
        error = error.__cause__ or error
    write_outcome(report.nodeid, "raised", f"{type(error).__name__}: {error}")


def pytest_collectreport(report):
    if report.failed or report.skipped:
        write_outcome(report.nodeid, report.outcome, report.longreprtext[-200:])
    elif report.nodeid in settings()["only"]:
        write_outcome(report.nodeid, "passed")


def pytest_runtest_logreport(report):
    if report.when == "call" or not report.passed:
        write_outcome(report.nodeid, report.outcome, report.longreprtext[-200:])
