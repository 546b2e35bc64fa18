"""Running async code as a plain handler, so that each feature is written once.

Every ``await`` is of a call that blocks and has its result at once, so the coroutine never yields.
"""

import inspect
from contextlib import asynccontextmanager
from functools import partial

from flowfabric import sync


def finish(coroutine):
    """Run a coroutine that never yields, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise RuntimeError("this code needs an event loop; give its feature styles=('async',)")


class Awaitable:
    """A blocking app, run or flow, whose methods are awaited."""

    def __init__(self, blocking):
        self.blocking = blocking

    def __getattr__(self, name):
        found = getattr(self.blocking, name)
        if name == "flow" or not callable(found):
            return found

        async def call(*args, **options):
            result = found(*map(_plain, args), **options)
            return Awaitable(result) if isinstance(result, (sync.Run, sync.FlowRun)) else result

        return call


class PlainTask(Awaitable):
    """A ``SyncTask`` with the signatures of ``Task``."""

    def with_options(self, **options):
        return PlainTask(self.blocking.with_options(**options))

    async def gather(self, *branches):
        return _in_threads(lambda functions: self.blocking.gather(*functions), branches)

    async def race(self, *branches, **options):
        return _in_threads(lambda functions: self.blocking.race(*functions, **options), branches)

    async def quorum(self, k, branches):
        return _in_threads(partial(self.blocking.quorum, k), branches)

    @asynccontextmanager
    async def reserve(self, **amounts):
        with self.blocking.reserve(**amounts) as spent:
            yield spent


def _plain(argument):
    """A feature's step function becomes plain. One of a library, such as ``asyncio.sleep``, stays async."""
    if inspect.iscoroutinefunction(argument) and argument.__module__.startswith("tests."):
        return lambda *args: finish(argument(*args))
    return argument


def _in_threads(group, branches):
    unbegun = dict(enumerate(branches))

    def run(position):
        branch = unbegun.pop(position, None)
        return None if branch is None else finish(branch)

    try:
        return group([partial(run, position) for position in range(len(branches))])
    finally:
        for position in range(len(branches)):
            if (branch := unbegun.pop(position, None)) is not None:
                branch.close()
