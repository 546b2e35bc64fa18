"""Fetching a page, and reading its text and its links."""

import html
import re


async def read(client, address):
    response = await client.get(address, follow_redirects=True)
    assert response.status_code == 200, response.text
    return response.text


def text(page):
    main = page.partition("<main")[2].partition(">")[2].partition("</main")[0]
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", main)).split())


def link(page, label):
    return html.unescape(re.search(rf'href="([^"]*)"[^>]*>{re.escape(label)}', page)[1])
