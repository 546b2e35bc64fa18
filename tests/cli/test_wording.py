"""The help says "run", and keeps "execution" for identifiers."""

import re

import pytest

from flowfabric.cli.base_parser import ActionParser
from flowfabric.cli.parser import build_parser
from flowfabric.cli.reference import verb_parsers

OLD_WORD = re.compile(r"(?<!--)(?<!durable )(?<!signal, tag, )\bexecutions?\b", re.IGNORECASE)
"""The word by itself: not in a flag, a field's name, "durable execution" or the list of event families."""


def help_pages(parser):
    """Yield the help of a parser, and of all its commands and actions."""
    if isinstance(parser, ActionParser):
        yield from (parser.help_parser(name).format_help() for name in parser.specs)
    yield parser.format_help()
    for command in verb_parsers(parser).values():
        yield from help_pages(command)


@pytest.mark.slow
def test_no_help_says_execution():
    pages = [" ".join(page.split()) for page in help_pages(build_parser())]
    for command in ("submit", "worker", "schedule trigger", "flow cancel"):
        assert any(page.startswith(f"usage: flowfabric {command} ") for page in pages), command
    found = [
        page[max(0, word.start() - 60) : word.end()] for page in pages for word in OLD_WORD.finditer(page)
    ]
    assert found == []
