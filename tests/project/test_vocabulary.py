"""The sentences in the source say "run", and keep "execution" for identifiers."""

import ast
import re

import pytest

from flowfabric.errors import InvalidInput
from tests.project.tree import ROOT

OLD_WORD = re.compile(r"(?<![-/.`])(?<!durable )\bexecutions?\b(?![/`=]|\.\w)", re.IGNORECASE)
"""The word by itself: not in a flag, a path, code or "durable execution"."""
SQL = re.compile(r"\b(SELECT|INSERT|UPDATE|CREATE|WHERE|JOIN)\b")
FIXED = {
    "one row for an execution",  # the name of a migration, which stores have recorded
    "execution result",  # part of a 404 response that existing clients know
}


def old_sentences(source):
    """Return the strings of several words that have the old word.

    Docstrings are left out. An error's ``rule``, which programs may compare, counts as its message shows it.
    """
    found, nodes = [], [ast.parse(source)]
    while nodes:
        match node := nodes.pop():
            case ast.Expr(ast.Constant()):
                pass
            case ast.Constant(str(text)):
                shown = str(InvalidInput(field="it", rule=text))
                if " " in text and OLD_WORD.search(shown) and not SQL.search(text) and text not in FIXED:
                    found.append(text)
            case _:
                nodes += ast.iter_child_nodes(node)
    return found


@pytest.mark.slow
def test_no_sentence_in_the_source_says_execution():
    found = {path: old_sentences(path.read_bytes()) for path in (ROOT / "src").rglob("*.py")}
    assert found
    assert {str(path.relative_to(ROOT)): texts for path, texts in found.items() if texts} == {}


def test_the_scan_tells_sentences_from_identifiers():
    assert old_sentences('print(f"{count} executions.")') == [" executions."]
    assert old_sentences('"An execution."\nprint("execution", "pass execution_id or --execution")') == []


def test_a_rule_keeps_its_text_while_its_message_says_run():
    error = InvalidInput(field="step", rule="a step that the execution has used: execution")
    assert error.rule == "a step that the execution has used: execution"
    assert str(error) == "step is not valid: expected a step that the run has used: execution."
