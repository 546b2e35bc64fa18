"""The manual's pages, which the wheel carries as Markdown.

The site's build uses this module too, so it imports only the standard library.
"""

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

FIRST_PAGE: Final = "essentials"

_PACKAGE: Final = Path(__file__).resolve().parents[1]
_FOLDERS: Final = (_PACKAGE / "manual", _PACKAGE.parents[1] / "docs")
"""The manual's folder in a wheel, and in a checkout."""

_CODE: Final = r"^```.*?^```$"
_COMMENT: Final = re.compile(r"^<!--.*?-->\n+", re.MULTILINE | re.DOTALL)
_LINK: Final = re.compile(rf"{_CODE}|(?<=\]\()(?P<path>[^)\s#:]+)(?=[#)])", re.MULTILINE | re.DOTALL)
_HEADING: Final = re.compile(
    rf'{_CODE}|^(?:<a id="(?P<id>[^"]+)"></a>\n+)?(?P<level>#+) (?P<title>[^\n]+)', re.MULTILINE | re.DOTALL
)
_PASSAGE: Final = re.compile(
    rf"{_CODE}|^\|[^\n]*|^[^\n]+(?:\n(?![-|#`]\B|\d+\. |```)[^\n]+)*", re.MULTILINE | re.DOTALL
)
"""A code block, a table's row, a list's item or a paragraph."""


class Section(NamedTuple):
    """A heading, with the text up to the next one.

    Attributes:
        anchors: the names by which links refer to it; the first is the one to show.
    """

    level: int
    title: str
    anchors: tuple[str, ...]
    body: str

    @property
    def text(self) -> str:
        return f"{'#' * self.level} {self.title}{self.body}"

    def passages(self) -> list[str]:
        """Return its paragraphs, list items, table rows and code blocks."""
        return _PASSAGE.findall(self.body)


class Page(NamedTuple):
    """A page, whose name is its path in the manual without ``.md``."""

    name: str
    path: Path

    @property
    def title(self) -> str:
        return next(self.sections()).title

    def source(self) -> str:
        """Return its Markdown without comments."""
        return _COMMENT.sub("", self.path.read_text(encoding="utf-8"))

    def sections(self) -> Iterator[Section]:
        """Yield its sections, in which links start from the manual's folder, as the names of pages do."""
        folder = posixpath.dirname(self.name)
        text = _LINK.sub(
            lambda link: (
                posixpath.normpath(posixpath.join(folder, link["path"])) if link["path"] else link[0]
            ),
            self.source(),
        )
        headings = [found for found in _HEADING.finditer(text) if found["title"]]
        for heading, end in zip(headings, [*(later.start() for later in headings[1:]), None], strict=True):
            slug = re.sub(r"[-\s]+", "-", re.sub(r"[^\w\s-]", "", heading["title"]).strip().lower())
            anchors = (heading["id"], slug) if heading["id"] else (slug,)
            yield Section(len(heading["level"]), heading["title"], anchors, text[heading.end() : end])

    def text(self, anchor: str = "") -> str:
        """Return the whole page, or each section with this anchor, and its subsections."""
        parts, level = [], None
        for section in self.sections():
            if level is None or section.level <= level:
                level = section.level if not anchor or anchor in section.anchors else None
            if level is not None:
                parts.append(section.text)
        return "".join(parts).rstrip()


def manual_pages() -> dict[str, Page]:
    """Return the pages for users by name: the first page, the guides, and then the reference."""
    for folder in _FOLDERS:
        if (first := folder / f"{FIRST_PAGE}.md").is_file():
            paths = [first, *sorted(folder.glob("*.md")), *sorted(folder.glob("reference/*.md"))]
            pages = (Page(path.relative_to(folder).with_suffix("").as_posix(), path) for path in paths)
            return {page.name: page for page in pages}
    return {}
