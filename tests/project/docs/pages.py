"""The Markdown pages of the project and their code blocks."""

import re
from pathlib import Path
from typing import NamedTuple

from tests.project.tree import ROOT

PAGES = [
    *sorted(ROOT.glob("*.md")),
    ROOT / "tests" / "README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "examples").rglob("*.md")),
]
FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


class Block(NamedTuple):
    language: str
    code: str
    line: int
    """How many lines of the page precede the code."""

    @property
    def file(self) -> str | None:
        """The file that a first line such as ``# app.py`` names."""
        named = re.match(r"# ([\w/]+\.\w+)\n", self.code)
        return named and named[1]

    @property
    def commands(self) -> list[tuple[str, str]]:
        """Each command of a console block, with the output shown below it."""
        return re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", self.code.replace("\\\n", " "), re.MULTILINE)


def blocks(page: Path, *languages: str) -> list[Block]:
    text = page.read_text(encoding="utf-8")
    return [
        Block(found[1], found[2], text.count("\n", 0, found.start(2)))
        for found in FENCE.finditer(text)
        if found[1] in languages
    ]


def name_of(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def visible(page):
    return re.sub(r"<!--.*?-->", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)


def prose(page):
    """Return a page's text without its code and the targets of its links."""
    return re.sub(r"`[^`]*`|\]\([^)]*\)", "", FENCE.sub("", visible(page)))


def words_of(page):
    """Return the words that a reader sees outside code blocks."""
    return [word for word in FENCE.sub("", visible(page)).split() if re.search(r"\w", word)]
