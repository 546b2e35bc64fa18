"""The examples in docstrings give the results that they show."""

import doctest
from importlib import import_module

import pytest

from tests.project.tree import ROOT

MODULES = [
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix("src.").removesuffix(".__init__")
    for path in sorted([*(ROOT / "src").rglob("*.py"), *(ROOT / "tests/kit").rglob("*.py")])
    if ">>> " in path.read_text(encoding="utf-8")
]


@pytest.mark.essential
@pytest.mark.parametrize("module", MODULES)
def test_the_examples_of_a_module_hold(module):
    failed, attempted = doctest.testmod(import_module(module), verbose=False)
    assert attempted > 0
    assert failed == 0
