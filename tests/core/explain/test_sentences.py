"""Every sentence that an explanation can have is written out in ``sentences.toml``."""

import ast
import re
import tomllib
from pathlib import Path

from flowfabric.contracts.explaining import WaitingReason
from flowfabric.core import explain as package
from flowfabric.core.explain import explain
from flowfabric.core.explain.commands import shell_command
from tests.core.explain.situations import SITUATIONS

TABLE = tomllib.loads(Path(__file__).with_name("sentences.toml").read_text())
EXPLAINED = {name: explain(facts) for name, facts in SITUATIONS.items()}
IMPERATIVES = (
    "Answer|Approve|Cancel|Check|Fix|Look|Make sure|Raise|Replay|Resume|Send|Start|Submit|To|"
    "Unblock|Unpause|Wait"
)


def written(explanation):
    texts = explanation.sentence, explanation.would_change_it
    return [re.sub(r"\{fp:1\}:[\w-]+", "ID", text) for text in texts]


def test_each_situation_has_the_sentences_of_the_table():
    assert {name: written(found) for name, found in EXPLAINED.items()} == TABLE


def test_the_table_has_every_code_and_every_phrase_of_the_source():
    assert {found.code for found in EXPLAINED.values()} == set(WaitingReason)
    texts = repr(
        [
            (found.sentence, found.would_change_it, found.details, found.command)
            for found in EXPLAINED.values()
        ]
    )
    missing = []
    for path in Path(package.__file__).parent.glob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        phrases = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
        missing += [phrase for phrase in phrases if " " in str(phrase).strip() and phrase not in texts]
    assert missing == []


def test_no_sentence_has_a_code_or_a_timestamp_and_each_advice_is_an_imperative():
    for name, (sentence, advice) in TABLE.items():
        assert not re.search(
            r"[a-z]_[a-z]|\w:\d|\d{4}-\d\d|\d{6}|lease|execution", re.sub("`.*`", "", sentence + advice)
        )
        assert re.match(rf"({IMPERATIVES})\b", advice) or name.startswith("running")


def test_the_names_are_those_that_the_sentence_quotes():
    assert EXPLAINED["a signal"].names == ("paid",)
    assert EXPLAINED["a lock"].names == ("account/7", "pay")


def test_advice_that_the_page_has_no_button_for_comes_with_its_command():
    commands = {
        "Start ": "flowfabric worker app:ff --lanes",
        "a worker or a server is running": "flowfabric worker app:ff --lanes",
        "--no-rollback": "--no-rollback",
        "Unblock the run": "POST /v1/commands/unblock_execution",
        "Resume the run": "POST /v1/commands/resume_execution",
        "the run's priority": "POST /v1/commands/change_priority",
    }
    for advice, command in commands.items():
        given = {name: found.command for name, found in EXPLAINED.items() if advice in found.would_change_it}
        assert given, advice
        assert [name for name in given if command not in given[name]] == []


def test_no_shell_interprets_a_name_in_a_command():
    assert shell_command("default", "a", "b; c", "$(d)", 'e"') == 'flowfabric a "b; c" NAME NAME'
