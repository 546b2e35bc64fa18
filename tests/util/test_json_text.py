"""Indentation multiplies a text by at most a fixed factor, and nesting has a fixed limit."""

import json
import sys

import msgspec
import pytest

from flowfabric.cli.values import json_error
from flowfabric.client.documents import given_json
from flowfabric.errors import InvalidInput
from flowfabric.server.forms.payloads import form_payload
from flowfabric.util.json_text import DEPTH_MAX, GROWTH_MAX, indented, require_shallow
from tests.support.json_numbers import NUMBERS, OUT_OF_RANGE


@pytest.mark.parametrize("inner", ["1", '"]]]"', r'"\"]\\"', "[]", '{"a":{}}', "[ ]"])
def test_indentation_is_bounded_at_every_depth(inner):
    texts = ["[" * depth + ",".join([inner] * 200) + "]" * depth for depth in range(1, 80)]
    for text in texts:
        shown = indented(text)
        assert len(shown) <= GROWTH_MAX * len(text)
        assert shown in (text, json.dumps(json.loads(text), indent=2))
    assert (indented(texts[0]) == texts[0], indented(texts[-1]) == texts[-1]) == (False, True)


@pytest.mark.parametrize("text", [NUMBERS, OUT_OF_RANGE])
def test_indentation_keeps_digits(text):
    assert "".join(indented(text).split()) == text != indented(text)


@pytest.mark.parametrize("text", ["", "[NaN]", "plain, text", '["cut', "]]][[["])
def test_other_text_is_unchanged(text):
    assert indented(text) == text


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"]\\"}\\\\":', b"}"), (b"[[],", b"]")])
def test_nesting_is_refused_past_its_limit(opening, closing):
    levels = DEPTH_MAX - opening.count(b"[]")
    deepest = opening * levels + b'"[[[{{{"' + closing * levels
    require_shallow(deepest)
    with pytest.raises(RecursionError, match="1,000 levels"):
        require_shallow(b"[" + deepest + b"]")


def test_width_is_not_depth():
    require_shallow(msgspec.json.encode([{"a": ["[" * 5_000]}] * 2 + [[]] * 5_000))


def test_every_interface_refuses_deep_json_that_this_python_could_decode():
    text, limit = "[" * (DEPTH_MAX + 1) + "]" * (DEPTH_MAX + 1), sys.getrecursionlimit()
    sys.setrecursionlimit(limit + DEPTH_MAX)
    try:
        assert msgspec.json.decode(text)
        assert json_error(text.encode()) == (0, "is nested too deeply")
        with pytest.raises(InvalidInput, match="1,000 levels"):
            given_json(msgspec.Raw(text))
        with pytest.raises(InvalidInput, match="1,000 levels"):
            form_payload(b'{"type": "object", "properties": {"a": {}}}', {"a": text})
    finally:
        sys.setrecursionlimit(limit)
