"""A step's large result is freed before its recorded copy is decoded."""

import os
import tracemalloc

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.codec import Offload

pytestmark = pytest.mark.slow

SIZE = 8_000_000


def annotated(size) -> bytes:
    return os.urandom(size)


async def test_bytes_take_no_more_memory_without_a_return_annotation(simulating, tmp_path):
    ff = FlowFabric(codec=Offload(tmp_path))

    @ff.handler
    async def peak(task: Task, is_annotated: bool) -> int:
        tracemalloc.start()
        try:
            await task.step("draw", annotated if is_annotated else os.urandom, SIZE)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    async with simulating(ff):
        with_type, *without = [await (await ff.submit(peak, not index)).result() for index in range(4)]
    # The codec's thread may release its reference late.
    assert min(without) < with_type + SIZE / 2
