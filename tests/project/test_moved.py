"""Import paths and stored class names of earlier releases."""

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec

import msgspec
import pytest

import flowfabric
from flowfabric import Fatal, Retry, SignalTimeout
from flowfabric._moved import MOVED
from flowfabric.reruns.branches import ExitInBranch
from flowfabric.task.calls.children import FailedChildren
from flowfabric.task.stored_errors.exceptions import StepFailure, error_of, failure_of

IMPORTABLE = [old for old in MOVED if not old.startswith("flowfabric.branching.")]


def refuse(reason):
    raise AssertionError(reason)


@pytest.mark.parametrize("old", IMPORTABLE)
def test_an_old_path_offers_the_objects_of_the_current_module(old):
    alias, current = import_module(old), import_module(MOVED[old])
    public = {name: value for name, value in vars(current).items() if not name.startswith("_")}
    assert {name: getattr(alias, name) for name in alias.__all__} == public
    assert current.__name__ == MOVED[old]


@pytest.mark.subprocess
def test_an_old_path_works_as_the_first_import_and_as_an_attribute():
    program = (
        "from flowfabric.engine.feeds import Feed\n"
        "from flowfabric.testing.simulation import Stuck, simulate\n"
        "import flowfabric\n"
        "assert flowfabric.outcomes.Fatal is flowfabric.Fatal\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_path_that_never_existed_is_not_found():
    assert find_spec("flowfabric.budgetting") is None


@pytest.mark.parametrize(
    ("module", "kind"),
    [
        ("flowfabric.outcomes", Fatal),
        ("flowfabric.outcomes", Retry),
        ("flowfabric.branching.branches", ExitInBranch),
        ("flowfabric.handlers.branches", ExitInBranch),
        ("flowfabric.task.signals", SignalTimeout),
        ("flowfabric.task.children", FailedChildren),
    ],
)
def test_a_failure_stored_under_an_old_module_is_rebuilt_as_its_class(module, kind, monkeypatch):
    monkeypatch.delitem(sys.modules, module, raising=False)
    classes = [[module, kind.__name__], ["builtins", "BaseException"]]
    stored = msgspec.convert({"classes": classes, "text": "no", "args": ["no"]}, StepFailure)
    error = error_of(stored, None, refuse)
    assert (type(error), error.args) == (kind, ("no",))


@pytest.mark.parametrize("kind", [Fatal, Retry])
def test_fatal_and_retry_are_stored_under_a_name_that_every_release_has(kind):
    failure = failure_of(kind("no"))
    assert failure.classes[0] == ("flowfabric", kind.__name__)
    assert type(error_of(failure, None, refuse)) is getattr(flowfabric, kind.__name__)
