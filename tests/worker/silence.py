"""A store and an engine layer that stop answering until the test lets them continue."""

import asyncio

from flowfabric.stores.memory import MemoryStore


class Gate:
    """Holds back the commands of one type while it is closed."""

    def __init__(self, command_type=object):
        self.waiting = 0
        self._command_type = command_type
        self._is_open = asyncio.Event()
        self.open, self.close = self._is_open.set, self._is_open.clear
        self.open()

    async def pass_through(self):
        self.waiting += 1
        try:
            await self._is_open.wait()
        finally:
            self.waiting -= 1

    def layer(self, inner):
        self._inner, self.execute_many = inner, inner.execute_many
        return self

    async def execute(self, command, **options):
        if isinstance(command, self._command_type):
            await self.pass_through()
        return await self._inner.execute(command, **options)


class SilentStore(MemoryStore):
    """A store whose loads, commits, reads of queues and closing can be made to hang."""

    def __init__(self):
        super().__init__()
        self._gate = Gate()
        self.silence, self.answer = self._gate.close, self._gate.open
        for name in ("load", "commit", "read_index", "close"):
            setattr(self, name, self._gated(getattr(self, name)))

    @property
    def waiting(self):
        return self._gate.waiting

    def _gated(self, method):
        async def call(*args, **options):
            await self._gate.pass_through()
            return await method(*args, **options)

        return call
