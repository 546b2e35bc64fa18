"""Full-text search of the manual, with SQLite's word stems and ranking."""

import re
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Final, NamedTuple

lazy import apsw

from flowfabric.util.manual import Page

_TABLE: Final = """
CREATE VIRTUAL TABLE passages USING fts5(
    title, heading, own_heading, words, name_parts, page UNINDEXED, section UNINDEXED, text UNINDEXED,
    tokenize = "porter unicode61 tokenchars '_'"
)
"""
"""``own_heading`` is set only in a section's first passage, so that a heading alone finds just that one."""

_SEARCH: Final = """
SELECT page, section, text FROM passages(?)
ORDER BY page LIKE 'reference/%', bm25(passages, 2, 1, 4, 1, 1)
"""
_FILLERS: Final = re.compile(
    r"(?i)an?|the|how|why|what|when|where|do|does|is|are|can|i|my|we|to|of|in|for|\W+"
)
"""Words that make a question of a search, and say nothing about its subject."""

_BETWEEN_PARTS: Final = re.compile(r"_|(?<=[a-z])(?=[A-Z])")
"""Matches between the parts of a name, such as ``wait_for_note`` or ``BudgetExceeded``."""
_NAME: Final = re.compile(r"\b\w*(?:_|[a-z][A-Z])\w*")
_LINK_TARGET: Final = re.compile(r"(?<=\])\([^)\s]*\)")


class Matches(NamedTuple):
    """The passages that a search has found, each with its ``page``, ``section`` and ``text``."""

    passages: list[dict[str, str]]
    have_all_words: bool


def search_manual(pages: Iterable[Page], text: str) -> Matches:
    """Return the passages that have all the words, or else those that have some.

    Guides come before the reference, and within each the best match comes first.
    Passages in which a word is only a part of a name come last.
    """
    words = [word for word in text.split() if not _FILLERS.fullmatch(word)] or [text]
    whole = [f"(- name_parts: {_quoted(word)})" for word in words]
    in_names = [f"name_parts: {_quoted(_BETWEEN_PARTS.sub(' ', word))}" for word in words]
    either = [f"({one} OR {other})" for one, other in zip(whole, in_names, strict=True)]
    # The whole text as a phrase finds nothing more, but raises the rank of the passages that have it.
    some_words = f"{{own_heading words}}: ({' OR '.join(map(_quoted, [text, *words]))})"
    queries = " AND ".join([*whole, some_words]), " AND ".join([*either, f"({' OR '.join(in_names)})"])
    with closing(apsw.Connection(":memory:")) as index:
        index.execute(_TABLE)
        with index:
            index.executemany("INSERT INTO passages VALUES (?, ?, ?, ?, ?, ?, ?, ?)", _rows(pages))
        complete = dict.fromkeys(row for query in queries for row in index.execute(_SEARCH, [query]))
        rows = complete or index.execute(_SEARCH, [some_words]).fetchall()
    passages = [dict(zip(("page", "section", "text"), map(str, row), strict=True)) for row in rows]
    return Matches(passages, have_all_words=bool(complete))


def _quoted(text: str) -> str:
    """Return text as a phrase of a query, without its punctuation, so that none of it is an operator."""
    return '"' + " ".join(re.findall(r"\w+", text)) + '"'


def _rows(pages: Iterable[Page]) -> Iterator[tuple[str, ...]]:
    for page in pages:
        title = page.title
        for section in page.sections():
            for number, text in enumerate(section.passages()):
                headings = title, section.title, "" if number else section.title
                words = _LINK_TARGET.sub("", text)
                name_parts = _BETWEEN_PARTS.sub(" ", " ".join(_NAME.findall(f"{headings[2]} {words}")))
                yield *headings, words, name_parts, page.name, section.anchors[0], text
