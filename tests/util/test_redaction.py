"""The function that masks secrets in diagnostics."""

import base64
import time
import timeit

import pytest

from flowfabric.util import answer_tokens
from flowfabric.util.redaction import Redactor, is_secret_name, mask
from tests.support.planted_secrets import (
    ENCODINGS,
    KEY,
    LINK,
    NAMED,
    ORDINARY,
    PLANTED,
    SIGNATURE,
    TOKEN,
    found_in,
)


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
        ("db:\n  password: correct horse\n  port: 1", "db:\n  password: ***\n  port: 1"),
        (f"credentials=Login(token={KEY * 40})", "credentials=Login(token=***)"),
        (f"{{'auth': 'failed with pwd={KEY}'}}", "{'auth': 'failed with pwd=***'}"),
        ("x-api-key: FiZu(HAvyR /?sig==zprv", "x-api-key: *** /?sig=***"),
        ("sent password: letmein", "sent password: ***"),
        ("login --password letmein now", "login --password *** now"),
        ("password='cut off\nnext", "password='***\nnext"),
        ("redis://:p@ss@host", "redis://:***@host"),
        (f"text=Authorization%3A+Bearer+{KEY}&a=1", "text=Authorization%3A+Bearer+***&a=1"),
        (f"{KEY} was refused at /a?key={KEY}", "*** was refused at /a?key=***"),
    ],
)
def test_the_whole_secret_is_masked_and_nothing_else(text, masked):
    assert mask(text) == masked


@pytest.mark.parametrize("notation", NAMED)
def test_a_named_credential_is_masked_in_each_notation(notation):
    text, masked = notation.replace("…", KEY), notation.replace("…", "***")
    assert (mask(text), mask(masked)) == (masked, masked)
    assert [name for name, encode in ENCODINGS.items() if KEY in mask(encode(text))] == []


@pytest.mark.parametrize(
    "name",
    [
        "password2", "dbpasswd", "passphrase", "client_secret", "apikey1", "authtoken", "accesstoken", "pwd",
        "auth", "authorization", "credential", "credentials", "cookie", "cookies", "secretValue", "_token_",
        "X-Api-Key", "privateKey", "license_key",
    ],
)  # fmt: skip
def test_every_name_of_a_credential_is_recognised_in_text(name):
    assert is_secret_name(name)
    for text in (f"{name}={KEY}", f"{name}: {KEY}", repr({name: KEY})):
        assert mask(text) == text.replace(KEY, "***")


@pytest.mark.parametrize(
    "value", ["two words", "letmein", ") x", "a\nb", "x1" * 10_000], ids=lambda text: text[:9]
)
def test_a_quoted_credential_is_masked_whatever_it_contains(value):
    assert mask(f'{{"password": "{value}", "n": 1}}') == '{"password": "***", "n": 1}'
    assert mask(f'{{"password": "{value}"}}', end=16) == '{"password": "***'


@pytest.mark.parametrize(
    "text",
    [
        "card declined, authorization: A12345",
        "Unexpected token: END_OF_FILE",
        "no such secret: prod/db-main",
        "pwd: /srv/app",
        "GET /issue?key=PROJ-123 gave 404",
        "['password', 'address1']",
        "{'password': ['min_length']}",
        '{"password": "zu kurz"}',
    ],
)
def test_a_message_that_a_rerun_reads_loses_only_certain_credentials(text):
    redactor = Redactor(is_for_rerun=True)
    assert redactor.mask(f"{text}\napi_key={KEY}") == f"{text}\napi_key=***"
    assert not redactor.is_secret_item("password", [text])


@pytest.mark.parametrize("notation", ['{"private_key": "…"}', "private_key: …", "PRIVATE_KEY=…"])
def test_all_lines_of_a_private_key_are_masked(notation):
    key = "-----BEGIN PRIVATE KEY-----\n" + f"{KEY * 4}\n" * 30 + "-----END PRIVATE KEY-----"
    for encode in ENCODINGS.values():
        masked = mask(encode(notation.replace("…", key) + "\nafter"))
        assert (KEY in masked, "after" in masked) == (False, True)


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


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(
    "unit",
    [
        "a", "%25", "\\", "&amp;", "://a:", "password=", "password='", "key=", "'token': '", "eyJ",
        "eyJaaaaaaaa.", "-sk-", "ff_", " bearer ", "cookie: a", "authorization: a", "password=a.(",
        ":" + "a" * 32, "password: a ", "password: [", "password=['a',", "--password ", "('auth', '",
        "?key=a/", " " * 100 + "pwd: not",
        "password='\n", "password=\\'", "token = a.", "-----BEGIN PRIVATE KEY-----", "auth=<", "\npwd: is ",
    ],
)  # fmt: skip
def test_masking_takes_linear_time(unit):
    def seconds(size):
        # timeit turns off the garbage collector, whose pauses depend on the tests that ran before.
        text = unit * (size // len(unit))
        return min(timeit.repeat(lambda: mask(text), timer=time.process_time, repeat=3, number=1))

    # Quadratic time would make the ratio 256.
    assert seconds(160_000) < 80 * max(seconds(10_000), 0.001)
