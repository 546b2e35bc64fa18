"""The keys, nonces and digests of ``Encrypt``."""

import pytest

from flowfabric import errors
from flowfabric.codec import Encrypt, Undecodable

OLD, NEW = b"o" * 32, b"n" * 32


def test_equal_values_have_different_ciphertexts():
    codec = Encrypt({"old": OLD})
    assert codec.encode(b"value") != codec.encode(b"value")


def test_a_digest_depends_on_the_digest_key_which_defaults_to_the_last_key():
    digest = Encrypt({"old": OLD}).digest(b"value")
    assert Encrypt({"new": NEW, "old": OLD}).digest(b"value") == digest
    assert Encrypt({"new": NEW}, digest_key=OLD).digest(b"value") == digest
    assert Encrypt({"old": NEW}).digest(b"value") != digest


def test_a_value_under_the_longest_key_id_is_readable():
    codec = Encrypt({"k" * 64: OLD})
    assert codec.decode(codec.encode(b"value")) == b"value"


def test_an_id_that_could_not_be_read_back_and_a_short_key_are_refused():
    for keys, digest_key in [
        ({"k" * 65: OLD}, None),
        ({"a:b": OLD}, None),
        ({"old": OLD[:16]}, NEW),
        ({"old": OLD}, NEW[:16]),
    ]:
        with pytest.raises(errors.InvalidInput):
            Encrypt(keys, digest_key=digest_key)


def test_a_value_that_is_truncated_or_has_another_key_id_is_undecodable():
    codec = Encrypt({"a": OLD, "b": OLD})
    stored = codec.encode(b"value")
    for changed in (stored[:4], b"b" + stored[1:]):
        with pytest.raises(Undecodable):
            codec.decode(changed)
