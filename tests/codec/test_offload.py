"""``Offload`` with the file systems of fsspec: caches of listings and of files, and chained URLs."""

import os
from typing import ClassVar

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from flowfabric.codec import Offload, Undecodable

CACHES = ["filecache", "simplecache", "blockcache"]


class ListingBucket(MemoryFileSystem):
    """A bucket that, like s3fs, asks fsspec's cache of listings whether an object exists."""

    protocol = "listing"
    store: ClassVar = {}
    pseudo_dirs: ClassVar = [""]

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(path.removeprefix("listing://"))

    def ls(self, path, detail=True, **options):
        self.dircache[path] = super().ls(path, detail=True)
        return super().ls(path, detail=detail)

    def cat_file(self, path, *arguments, **options):
        self._ls_from_cache(path)
        return super().cat_file(path, *arguments, **options)


fsspec.register_implementation("listing", ListingBucket, clobber=True)


@pytest.mark.parametrize("chain", ["", "filecache::", "simplecache::"])
def test_a_listing_hides_no_later_blob(tmp_path, chain):
    url = f"{chain}listing://{tmp_path.name}"
    reader, writer = Offload(url, above=0), Offload(f"listing://{tmp_path.name}", above=0)
    writer.encode(b"first")
    reader.names()
    assert reader.decode(writer.encode(b"second")) == b"second"


def test_the_apps_own_file_system_is_neither_used_nor_changed(tmp_path):
    own, codec = fsspec.filesystem("listing"), Offload(f"listing://{tmp_path.name}", above=0)
    own.dircache = type(own.dircache)()
    codec.encode(b"first")
    Offload(f"listing://{tmp_path.name}")
    own.ls(f"/{tmp_path.name}")
    assert codec.decode(codec.encode(b"second")) == b"second"
    assert f"/{tmp_path.name}" in own.dircache


@pytest.mark.parametrize("cache", CACHES)
def test_a_cache_of_files_holds_back_no_blob_and_no_record_of_a_sweep(tmp_path, cache):
    url = f"memory://{tmp_path}/blobs"
    cached = Offload(f"{cache}::{url}", above=0, cache_storage=str(tmp_path / "cache"))
    direct = Offload(url, above=0)
    reference = cached.encode(b"value")
    assert direct.decode(reference) == cached.decode(reference) == b"value"
    assert not (tmp_path / "blobs").exists()
    for record in (b"first", b"second"):
        direct.write_sweep(record)
        assert cached.read_sweep() == record
    cached.remove(cached.names())
    with pytest.raises(Undecodable, match="is missing"):
        direct.decode(reference)


def test_a_cached_copy_is_used_unless_it_is_incomplete(tmp_path):
    url = f"memory://{tmp_path.name}"
    codec = Offload(f"simplecache::{url}", above=0, cache_storage=str(tmp_path))
    kept, cut = codec.encode(b"kept"), codec.encode(b"cut")
    assert [codec.decode(kept), codec.decode(cut)] == [b"kept", b"cut"]
    [copy] = (path for path in tmp_path.iterdir() if path.read_bytes() == b"cut")
    copy.write_bytes(b"c")
    codec.remove({kept.split(b":")[1].decode()})
    assert [codec.decode(kept), codec.decode(cut)] == [b"kept", b"cut"]


@pytest.mark.parametrize("prefix", ["", "file://", "local://", "filecache::file://"])
@pytest.mark.posix("flushing a folder")
def test_a_local_blob_is_flushed_to_disk(tmp_path, monkeypatch, prefix):
    flushed = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.append(os.fstat(descriptor).st_ino))
    Offload(f"{prefix}{tmp_path}/blobs", above=0).encode(b"value")
    [blob] = (tmp_path / "blobs").iterdir()
    assert flushed == [path.stat().st_ino for path in (blob, blob.parent, tmp_path)]
