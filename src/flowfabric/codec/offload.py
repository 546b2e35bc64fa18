"""A codec that keeps large values in a folder or a bucket.

A blob is durable before the record that refers to it is committed, and its digest is checked when it is read.
"""

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

lazy from fsspec import AbstractFileSystem
lazy from fsspec.core import url_to_fs
lazy from fsspec.dircache import DirCache
lazy from fsspec.implementations.cached import CachingFileSystem
lazy from fsspec.implementations.local import LocalFileSystem

from flowfabric.codec.errors import Undecodable, Unencodable
from flowfabric.util import platform
from flowfabric.util.arguments import refusal
from flowfabric.util.extras import require_extra

BLOB_BYTES_MAX: Final = 256 * 1024 * 1024
REFERENCE: Final = re.compile(rb"flowfabric-blob:([0-9a-f]{32}):([0-9a-f]{64})")
"""The stored reference to a blob, with the blob's name and its SHA-256."""
_BLOB_FILE: Final = re.compile(r"([0-9a-f]{32})\.blob")
_SWEEP_FILE: Final = "sweep.json"


class Offload:
    """A codec that stores large values as blobs, through ``fsspec``. It needs the ``offload`` extra.

    It must be the last codec, and its folder must belong to one store; see ``flowfabric sweep-blobs``.

    Args:
        url: a folder, or a URL such as ``s3://bucket/flowfabric``, for which fsspec's driver is installed.
        above: the size in bytes above which a value becomes a blob.
        options: the options of the fsspec file system, such as credentials.

    Raises:
        InvalidInput: ``url`` is empty, or ``above`` is not a number of bytes.
    """

    name = "offload"

    def __init__(self, url: str | os.PathLike[str], above: int = 256 * 1024, **options: Any) -> None:
        if type(above) is not int or above < 0:
            raise refusal("above", above, "a number of bytes")
        if not os.fspath(url):
            raise refusal("url", url, "a folder, or the URL of a bucket")
        self.above = above
        self._url, self._options = os.fspath(url), options
        opened = _open(self._url, options)
        self._root = opened.root
        self._opened = {os.getpid(): opened}
        """The file systems by process id.

        A forked child keeps its parent's, because their finalisers would close the parent's connections.
        """

    def encode(self, data: bytes) -> bytes | None:
        """Store a large value durably and return a reference to it. Return None for a small value.

        Raises:
            Unencodable: the value has more than 256 MiB.
        """
        if len(data) <= self.above:
            return None
        if len(data) > BLOB_BYTES_MAX:
            raise Unencodable(f"the value has {len(data)} bytes and Offload's limit is {BLOB_BYTES_MAX}")
        name = os.urandom(16).hex()
        self._write(f"{name}.blob", data)
        return f"flowfabric-blob:{name}:{hashlib.sha256(data).hexdigest()}".encode()

    def decode(self, data: bytes) -> bytes:
        """Return the blob that a reference names.

        Raises:
            Undecodable: the blob is missing, or does not match its digest.
        """
        if (reference := REFERENCE.fullmatch(data)) is None:
            raise Undecodable("the value is not a reference to a blob")
        name, digest = (part.decode() for part in reference.groups())
        path, place = f"{self._root}/{name}.blob", self._place()
        if place.cache is not None:
            # Another thread may be filling the cache, so only the bucket can say that a blob is bad.
            with suppress(Exception):
                if hashlib.sha256(copy := place.cache.cat_file(path)).hexdigest() == digest:
                    return bytes(copy)
        try:
            blob: bytes = place.files.cat_file(path)
        except FileNotFoundError:
            raise Undecodable(f"the blob {name} is missing") from None
        if hashlib.sha256(blob).hexdigest() != digest:
            raise Undecodable(f"the blob {name} does not match its digest")
        return blob

    def names(self) -> set[str]:
        """Return the names of all blobs. Other files in the folder are ignored."""
        try:
            paths = self._place().files.ls(self._root, detail=False)
        except FileNotFoundError:
            return set()
        return {match[1] for path in paths if (match := _BLOB_FILE.fullmatch(path.rpartition("/")[2]))}

    def remove(self, names: set[str]) -> None:
        """Delete blobs, unless they are gone already."""
        for name in names:
            with suppress(FileNotFoundError):
                self._place().files.rm_file(f"{self._root}/{name}.blob")

    def read_sweep(self) -> bytes | None:
        """Return the record of the latest sweep, or None if there was none."""
        try:
            return bytes(self._place().files.cat_file(f"{self._root}/{_SWEEP_FILE}"))
        except FileNotFoundError:
            return None

    def write_sweep(self, data: bytes) -> None:
        """Replace the record of the latest sweep."""
        self._write(_SWEEP_FILE, data)

    def _place(self) -> _Place:
        """Return this process's file systems. The drivers of buckets do not survive a fork."""
        pid = os.getpid()
        return self._opened.get(pid) or self._opened.setdefault(pid, _open(self._url, self._options))

    def _write(self, name: str, data: bytes) -> None:
        if not (place := self._place()).is_local:
            place.files.pipe_file(f"{self._root}/{name}", data)
            return
        # A bucket has stored an object when its upload ends, but fsspec does not flush local files to disk.
        folder = Path(self._root)
        missing = [path for path in (folder, *folder.parents) if not path.exists()]
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / name).open("wb") as file:
            file.write(data)
            file.flush()
            platform.sync_file(file.fileno())
        for changed in (folder, *(path.parent for path in missing)):
            platform.sync_folder(changed)


class _Place(NamedTuple):
    """The file system that holds the blobs, and the cache of files in front of it, if the URL names one.

    The cache is used only to read blobs, which never change.
    """

    files: Any
    cache: Any
    root: str
    is_local: bool


def _open(url: str, options: dict[str, Any]) -> _Place:
    require_extra("offload", ImportError, "fsspec")
    outer, root = url_to_fs(url, **options | {"skip_instance_cache": True})
    chain = [outer]
    while isinstance(inner := getattr(chain[-1], "fs", None), AbstractFileSystem):
        chain.append(inner)
    for files in chain:
        # A cached listing would hide the blobs that other processes write later. The option of this name is
        # not passed in the constructor, because some drivers forward all their options to a client library.
        files.dircache = DirCache(use_listings_cache=False)
    files = next(files for files in chain if not isinstance(files, CachingFileSystem))
    cache = None if files is outer else outer
    return _Place(files, cache, root.rstrip("/"), is_local=isinstance(files, LocalFileSystem))
