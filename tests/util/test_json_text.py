"""Indentation never multiplies a text by more than a fixed factor."""

import json

import pytest

from flowfabric.util.json_text import GROWTH_MAX, indented
from tests.digits import NUMBERS, OUT_OF_RANGE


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
