"""Reading the timeline of a run's page."""

import html
import re
from typing import NamedTuple

from tests.server.shop import address_of


class Line(NamedTuple):
    text: str
    length: str
    select: str
    toggle: str | None


def plain(markup):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", markup)).split())


class Page:
    def __init__(self, markup):
        self.markup, self.lines = markup, []
        for depth, body in re.findall(
            r'<li id="r-\w+" class="depth-(\d)(.*?)</span>\s*</div>', markup, re.DOTALL
        ):
            select, caption = re.search(
                r'class="row" data-in-place href="(.*?)".*?>(.*?)</a>', body, re.DOTALL
            ).groups()
            toggle = re.search(r'class="toggle" data-in-place href="(.*?)"', body)
            text, length = "  " * int(depth) + plain(caption), body.rpartition(">")[2]
            self.lines.append(Line(text, length, html.unescape(select), toggle and html.unescape(toggle[1])))

    @property
    def rows(self):
        return [line.text for line in self.lines[1:]]

    def __getitem__(self, start):
        return next(line for line in self.lines if line.text.strip().startswith(start))

    @property
    def selection(self):
        return plain(re.search(r'id="selection">(.*?)Zoom to this row', self.markup, re.DOTALL)[1])

    def link(self, label):
        return html.unescape(re.search(rf'href="([^"]*)">{label}', self.markup)[1])


async def open_timeline(client, target):
    """Return the page of a run, or the one at an address."""
    response = await client.get(target if isinstance(target, str) else address_of(target))
    assert response.status_code == 200, response.text
    return Page(response.text)
