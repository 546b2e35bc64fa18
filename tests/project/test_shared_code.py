"""Code that several test files use is in a fixture or a helper module, never in another test file."""

import re

import pytest

from tests.project.tree import ROOT

IMPORTS_A_TEST_FILE = re.compile(
    r"^ *(?:from|import) (?:tests|\.)[\w.]*(?: import (?:\([^)]*|.*))?\btest_\w+", re.MULTILINE
)


@pytest.mark.slow
def test_no_module_imports_a_test_file():
    found = [
        f"{path.relative_to(ROOT)}: {statement.strip()}"
        for path in (ROOT / "tests").rglob("*.py")
        for statement in IMPORTS_A_TEST_FILE.findall(path.read_text("utf-8"))
    ]
    assert found == [], "move the shared code into a fixture or a helper module"


@pytest.mark.parametrize(
    ("statement", "is_refused"),
    [
        ("from tests.server.test_live import emit", True),
        ("    import tests.server.test_live", True),
        ("from tests.server import (\n    calls,\n    test_live,\n)", True),
        ("from .test_live import emit", True),
        ("from tests.server.calls import emit, latest_frame", False),
    ],
)
def test_each_form_of_import_is_recognised(statement, is_refused):
    assert bool(IMPORTS_A_TEST_FILE.search(statement)) is is_refused
