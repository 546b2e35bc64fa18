"""The class names that journals of earlier releases have stored."""

import sys

import msgspec
import pytest

import flowfabric
from flowfabric import Fatal, Retry, SignalTimeout
from flowfabric.reruns.branches import ExitInBranch
from flowfabric.task.calls.children import FailedChildren
from flowfabric.task.stored_errors.exceptions import StepFailure, error_of, failure_of


def refuse(reason):
    raise AssertionError(reason)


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
