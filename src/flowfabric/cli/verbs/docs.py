"""The command that lists, prints and searches the manual."""

from argparse import Namespace
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

from flowfabric.cli.exits import UsageError
from flowfabric.cli.manual_search import search_manual
from flowfabric.cli.output import print_each, print_note, print_result
from flowfabric.util.manual import FIRST_PAGE, Page, manual_pages

PASSAGES_MAX: Final = 30
"""A search of the whole manual prints this many passages, and names the pages of the others; JSON has all."""


def docs(arguments: Namespace) -> int:
    """Run ``flowfabric docs``."""
    if not (pages := manual_pages()):
        raise UsageError("this installation lacks the manual. Install FlowFabric from a wheel or from git.")
    if arguments.page is None:
        if arguments.search is not None:
            return _search(arguments, pages.values(), limit=None if arguments.json else PASSAGES_MAX)
        rows = [{"page": name, "title": page.title} for name, page in pages.items()]
        width = max(map(len, pages))
        note = f"start with `flowfabric docs {FIRST_PAGE}`; `flowfabric docs index` groups the guides by task"
        return print_each(
            arguments, rows, *(f"{row['page']:<{width}}  {row['title']}" for row in rows), note=note
        )

    # Links and messages write a page's name as a path.
    path, _, anchor = arguments.page.replace("\\", "/").lower().partition("#")
    name = path.removeprefix("docs/").removesuffix(".md")
    if name in ("changelog", "../changelog"):  # It is beside the manual's folder, in a wheel too.
        page: Page | None = Page("changelog", pages[FIRST_PAGE].path.parents[1] / "CHANGELOG.md")
    else:
        page = pages.get(name) or pages.get(f"reference/{name}")
    if page is None:
        if name.startswith(("../", "contributing/")):
            raise UsageError(f"{arguments.page!r} is in FlowFabric's repository, and is not installed.")
        subject = name.removeprefix("reference/")
        similar = "".join(f" Did you mean {one}?" for one in get_close_matches(subject, pages, n=1))
        raise UsageError(
            f"there is no page {arguments.page!r}.{similar} "
            "`flowfabric docs` lists the pages, and --search finds a text in them."
        )
    if arguments.search is not None:
        print_note(f"searching only the page {page.name}")
        return _search(arguments, [page], limit=None)
    if text := page.text(anchor):
        outcome = {"page": page.name, "title": page.title, "text": text}
        return print_result(arguments, outcome, *text.split("\n"))
    raise UsageError(f"{name} has no section {anchor!r}. Leave it out to print the whole page.")


def _search(arguments: Namespace, pages: Iterable[Page], *, limit: int | None) -> int:
    """Print the passages that match best, up to ``limit``, and name the pages of the others."""
    rows, have_all_words = search_manual(pages, arguments.search)
    shown, note = rows[:limit], ""
    if not have_all_words:
        note = f"no passage has all the words of {arguments.search!r}{'; these have some' if rows else ''}"
    elif others := rows[len(shown) :]:
        names = ", ".join(dict.fromkeys(row["page"] for row in others))
        note = f"{len(others)} more in {names}; add a word, or name a page before --search"
    lines = "\n\n".join(f"{row['page']}#{row['section']}:\n{row['text']}" for row in shown)
    return print_each(arguments, shown, *lines.splitlines(), note=note)
