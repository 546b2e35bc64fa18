"""Editors read the source, so each sync method repeats the first sentence of its async twin there."""

import ast
import inspect
from itertools import pairwise

import pytest

import flowfabric
from flowfabric import sync
from flowfabric.client.sync import runs, schedules

TWINS = {
    runs.Run: flowfabric.Run,
    runs.Runs: flowfabric.Runs,
    runs.FlowRun: flowfabric.FlowRun,
    runs.Budget: flowfabric.Budget,
    runs.Quota: flowfabric.Quota,
    schedules.Schedule: flowfabric.Schedule,
    sync.FlowFabric: flowfabric.FlowFabric,
    flowfabric.SyncTask: flowfabric.Task,
}
DIFFERENT = {
    "FlowFabric.worker",
    "FlowFabric.run_worker",
    "FlowFabric.schedules",
    "SyncTask.gather",
    "SyncTask.race",
}
"""The methods that are used differently without ``await``, and say so in their first sentence."""


def first_sentence(text):
    text = text.replace("``async ", "``").replace("return await ", "return ")
    return " ".join(text.partition("\n\n")[0].split()).partition(". ")[0].removesuffix(".")


def docstrings_in(body):
    """Yield the name and docstring of each method, whether it is defined or assigned."""
    for node, following in pairwise([*body, None]):
        if isinstance(node, ast.If):  # Editors take the branch of `TYPE_CHECKING`.
            yield from docstrings_in(node.body)
        elif isinstance(node, ast.FunctionDef):
            yield node.name, ast.get_docstring(node) or ""
        elif isinstance(node, ast.Assign):
            yield node.targets[0].id, following.value.value if isinstance(following, ast.Expr) else ""


@pytest.mark.parametrize("twin", TWINS)
def test_a_sync_method_begins_with_the_sentence_of_its_async_twin(twin):
    written = {
        name: first_sentence(text)
        for name, text in docstrings_in(ast.parse(inspect.getsource(twin)).body[0].body)
        if not name.startswith("_") and hasattr(TWINS[twin], name)
    }
    assert written
    for name, sentence in written.items():
        assert sentence, name
        if f"{twin.__name__}.{name}" not in DIFFERENT:
            assert sentence == first_sentence(inspect.getdoc(getattr(TWINS[twin], name))), name
