"""A suspended task's pending cleanup code is found in every frame, and ``except Exception`` is none."""

import asyncio
import contextlib
import textwrap
import types

import pytest

from flowfabric.reruns.lifetimes.cleanups import has_cleanup

WITHOUT_CLEANUP = {
    "plain": "await wait()",
    "in a loop": "while True:\n    await wait()",
    "after a with": "with nullcontext():\n    pass\nawait wait()",
    "after a finally": "try:\n    int()\nfinally:\n    int()\nawait wait()",
    "except Exception": "try:\n    await wait()\nexcept Exception:\n    int()",
    "several clauses": """
        try:
            await wait()
        except (KeyError, asyncio.TimeoutError) as error:
            print(error)
        except ERRORS:
            raise
        else:
            int()""",
    "a local class": "class Own(Exception): pass\ntry:\n    await wait()\nexcept Own:\n    int()",
    "nested clauses": """
        try:
            try:
                await wait()
            except KeyError:
                int()
        except OSError:
            int()""",
    "in a clause": "try:\n    raise KeyError\nexcept KeyError as error:\n    await wait()",
    "in an else": "try:\n    int()\nexcept BaseException:\n    raise\nelse:\n    await wait()",
    "a comprehension": "[await wait() for _ in range(2)]",
    "in a generator": "async for _ in waiting():\n    pass",
    "beside a generator": "for _ in (n for n in range(2)):\n    await wait()",
    "a long body": "try:\n    await wait()\nexcept KeyError:\n"
    + "    int()\n" * 300
    + "except OSError:\n    pass",
    "wait_for": "await asyncio.wait_for(wait(), 60)",
    "asyncio.wait": "await asyncio.wait([forever()])",
}
WITH_CLEANUP = {
    "with": "with nullcontext():\n    await wait()",
    "async with": "async with nullcontext():\n    await wait()",
    "entering": "async with Waits(enter=True):\n    pass",
    "leaving": "async with Waits(enter=False):\n    pass",
    "finally": "try:\n    await wait()\nfinally:\n    int()",
    "an empty finally": "try:\n    await wait()\nfinally:\n    pass",
    "return in a try": "try:\n    return await wait()\nfinally:\n    int()",
    "finally after except": "try:\n    await wait()\nexcept KeyError:\n    int()\nfinally:\n    int()",
    "in a clause with finally": """
        try:
            raise KeyError
        except KeyError:
            await wait()
        finally:
            int()""",
    "except inside with": """
        with nullcontext():
            try:
                await wait()
            except KeyError:
                int()""",
    "a bare except": "try:\n    await wait()\nexcept KeyError:\n    int()\nexcept:\n    raise",
    "except BaseException": "try:\n    await wait()\nexcept BaseException:\n    raise",
    "except CancelledError": "try:\n    await wait()\nexcept (KeyError, asyncio.CancelledError):\n    raise",
    "a hidden name": "KeyError = BaseException\ntry:\n    await wait()\nexcept KeyError:\n    raise",
    "a computed class": "try:\n    await wait()\nexcept type(KeyError()):\n    raise",
    "except*": "try:\n    await wait()\nexcept* KeyError:\n    int()",
    "an inner frame": "async def inner():\n    with nullcontext():\n        await wait()\nawait inner()",
    "a comprehension": "with nullcontext():\n    [await wait() for _ in range(2)]",
    "a generator that waits": "async for _ in holding(waits=True):\n    pass",
    "an unfinished async generator": "async for _ in holding(waits=False):\n    await wait()",
    "a generator in zip": "for _ in zip(range(2), rows()):\n    await wait()",
    "a generator in islice": "import itertools\nfor _ in itertools.islice(rows(), 2):\n    await wait()",
    "a chained one": "import itertools\nfor _ in enumerate(itertools.chain(rows())):\n    await wait()",
    "an unfinished generator": "for _ in enumerate(rows()):\n    await wait()",
    "an unknown awaitable": "await Unknown()",
}


def forever():
    return asyncio.get_running_loop().create_future()


async def wait():
    await forever()


async def waiting():
    yield await wait()


async def holding(waits):
    with contextlib.nullcontext():
        yield await wait() if waits else None


def rows():
    with contextlib.nullcontext():
        yield


class Waits(types.SimpleNamespace):
    async def __aenter__(self):
        if self.enter:
            await wait()

    async def __aexit__(self, *_):
        await wait()


class Unknown:
    def __await__(self):
        self.steps = forever().__await__()
        return self

    def __next__(self):
        return next(self.steps)


async def has_cleanup_in(body):
    names = {**globals(), "nullcontext": contextlib.nullcontext, "ERRORS": (OSError, ValueError)}
    exec("async def main():\n" + textwrap.indent(textwrap.dedent(body).strip(), "    "), names)  # noqa: S102
    task = asyncio.create_task(names["main"]())
    await asyncio.sleep(0)
    found = has_cleanup(task)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    return found


@pytest.mark.parametrize("name", WITHOUT_CLEANUP)
async def test_a_wait_that_an_interrupt_would_simply_end_has_no_cleanup(name):
    assert not await has_cleanup_in(WITHOUT_CLEANUP[name])


@pytest.mark.central
@pytest.mark.parametrize("name", WITH_CLEANUP)
async def test_a_wait_has_cleanup_if_an_interrupt_might_run_code(name):
    assert await has_cleanup_in(WITH_CLEANUP[name])
