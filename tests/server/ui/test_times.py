"""The marks that let a browser show times in its own zone."""

import re
from importlib.resources import files

import pytest

from flowfabric.server.ui.times import STYLES, zoned, zoned_phrase

PAGE = files("flowfabric.server.ui")


def test_templates_write_no_time_that_the_browser_cannot_convert():
    # Write a time with parts.time(), parts.moment() or the filter "zoned".
    attribute = re.compile(r'(title|datetime)="\{\{ [^}]*\}\}"|\{% set .*?%\}')
    unmarked = [
        f"{template.name}: {line.strip()}"
        for template in (PAGE / "templates").iterdir()
        for line in template.read_text("utf-8").splitlines()
        if re.search(r"\| *utc\b", attribute.sub("", line))
    ]
    assert unmarked == []


def test_the_script_has_every_style():
    script = (PAGE / "static/zone.js").read_text("utf-8")
    assert set(STYLES) <= set(re.findall(r'(?m)^  "?([a-z-]+)"?: \(', script))


def test_a_time_after_the_year_9999_stays_a_number():
    assert zoned(2**53 - 1) == "9007199254740991 ms"


@pytest.mark.parametrize("start", ["delayed until", "since:", "until:", "changed after:"])
def test_the_time_in_a_phrase_of_the_engine_is_marked(start):
    assert zoned_phrase(f"{start} 1970-01-01 00:00:01.500Z") == f"{start} {zoned(1_500, 'exact')}"


@pytest.mark.parametrize(
    "text", ["<b>", "tag: until: 1970-01-01 00:00:01.500Z", "since: 1970-01-01 00:00:01.500Z <b>"]
)
def test_other_text_stays_text(text):
    assert (zoned_phrase(text), type(zoned_phrase(text))) == (text, str)
