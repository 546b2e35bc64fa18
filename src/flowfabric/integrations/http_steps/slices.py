"""Working through a large body in slices, between which the event loop runs its other work."""

import asyncio
import zlib
from collections.abc import Callable
from typing import Final

SLICE_BYTES: Final = 128 * 1024


async def in_slices[T](consume: Callable[[memoryview], T], data: bytes | memoryview) -> list[T]:
    """Pass data to a function slice by slice. Unlike a thread, this keeps the handler's order of events."""
    view, results = memoryview(data), []
    for start in range(0, len(view), SLICE_BYTES):
        if start:
            await asyncio.sleep(0)
        results.append(consume(view[start : start + SLICE_BYTES]))
    return results


async def compressed(data: bytes) -> bytes:
    """Return data in the zlib format."""
    compressor = zlib.compressobj()
    return b"".join([*await in_slices(compressor.compress, data), compressor.flush()])


async def decompressed(data: bytes) -> bytes:
    """Return the data that ``compressed`` was given."""
    return b"".join(await in_slices(zlib.decompressobj().decompress, data))
