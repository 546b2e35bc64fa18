"""Which values ``Offload`` stores as blobs, and which files it treats as blobs."""

import os

import pytest

from flowfabric.codec import Offload, Unencodable


@pytest.fixture(autouse=True)
def synced_sizes(monkeypatch):
    sizes = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    return sizes


def test_only_a_value_above_256_kib_becomes_a_blob_by_default(tmp_path):
    codec, value = Offload(tmp_path / "blobs"), bytes(256 * 1024)
    assert (codec.encode(value), codec.names()) == (None, set())
    assert codec.decode(codec.encode(value + b"x")) == value + b"x"


def test_a_blob_may_reach_the_size_limit_but_not_exceed_it(tmp_path, monkeypatch):
    monkeypatch.setattr("flowfabric.codec.offload.BLOB_BYTES_MAX", 4)
    codec = Offload(tmp_path, above=0)
    with pytest.raises(Unencodable):
        codec.encode(b"12345")
    assert codec.names() == set()
    assert codec.decode(codec.encode(b"1234")) == b"1234"


def test_a_blob_is_complete_when_it_is_synced_to_disk(tmp_path, synced_sizes):
    Offload(tmp_path, above=0).encode(b"value")
    assert synced_sizes[0] == len(b"value")


def test_a_removal_can_be_repeated_and_spares_other_files(tmp_path):
    codec, other = Offload(tmp_path, above=0), tmp_path / "photo.blob"
    other.touch()
    codec.encode(b"value")
    names = codec.names()
    codec.remove(names)
    codec.remove(names)
    assert list(tmp_path.iterdir()) == [other]
