"""The function that masks secrets in diagnostics."""

import base64
import time

import pytest

from flowfabric.util import answer_tokens
from flowfabric.util.redaction import mask
from tests.planted_secrets import ENCODINGS, KEY, LINK, ORDINARY, PLANTED, SIGNATURE, TOKEN, found_in


@pytest.mark.parametrize("kind", PLANTED)
def test_a_secret_is_masked_in_each_encoding_and_in_each_encoding_of_that(kind):
    for inner in ENCODINGS.values():
        for outer in (str, ENCODINGS["percent"], ENCODINGS["json"], ENCODINGS["html"], repr):
            masked = mask(outer(f"before {inner(PLANTED[kind][0])} after"))
            assert found_in(masked) == []
            assert "before" in masked
            assert "after" in masked
            assert mask(masked) == masked


@pytest.mark.parametrize("around", ["x", "0", "f", "_", "-", "%20", "\\n", "é"])
def test_an_answer_token_is_recognised_whatever_surrounds_it(around):
    resume = "ff_" + base64.urlsafe_b64encode(f'["{{fp:7}}:id","w","{TOKEN}"]'.encode()).decode()
    for secret in (TOKEN, LINK.partition("#")[2], resume):
        assert secret[-40:-8] not in mask(f"{around}{secret}{around}")


@pytest.mark.parametrize("key_id", ["2027", "spring 2027/é", "cafe"])
def test_the_tokens_of_a_named_key_are_masked_once_the_key_is_known(key_id, monkeypatch):
    monkeypatch.setattr(answer_tokens, "_key_ids", set())
    token = f"{key_id}:{SIGNATURE}"
    assert mask(token) == token
    answer_tokens.note_key_ids(key_id)
    for encode in ENCODINGS.values():
        assert found_in(mask(encode(token))) == []


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("Login(user='ana', password='a b;c')", "Login(user='ana', password='***')"),
        ('{"password": "p&s\\"s;1", "n": 1}', '{"password": "***", "n": 1}'),
        (f"https://{KEY}:@api.example", "https://***@api.example"),
        ("redis://:p@ss@host", "redis://:***@host"),
        (f"text=Authorization%3A+Bearer+{KEY}&a=1", "text=Authorization%3A+Bearer+***&a=1"),
        (f"{KEY} was refused at /a?key={KEY}", "*** was refused at /a?key=***"),
    ],
)
def test_the_whole_secret_is_masked_and_nothing_else(text, masked):
    assert mask(text) == masked


@pytest.mark.parametrize("text", ORDINARY)
def test_ordinary_text_is_unchanged(text):
    assert mask(text) == text


@pytest.mark.parametrize("kind", PLANTED)
def test_no_cut_leaves_a_part_of_a_secret(kind):
    text = f"see {PLANTED[kind][0]} here"
    before, after = mask(text).split("***")
    for cut in range(len(text)):
        assert (before + "***" + after).startswith(mask(text, end=cut))
        assert (before + "***" + after).endswith(mask(text, start=cut))


@pytest.mark.slow
@pytest.mark.parametrize(
    "unit",
    [
        "a", "%25", "\\", "&amp;", "://a:", "password=", "password='", "key=", "'token': '", "eyJ",
        "eyJaaaaaaaa.", "-sk-", "ff_", " bearer ", "cookie: a", "authorization: a", "password=a.(",
        ":" + "a" * 32,
    ],
)  # fmt: skip
def test_masking_takes_linear_time(unit):
    def seconds(size):
        text, began = unit * (size // len(unit)), time.process_time()
        mask(text)
        return time.process_time() - began

    # Quadratic time would make the ratio 256.
    assert seconds(160_000) < 80 * max(seconds(10_000), 0.001)
