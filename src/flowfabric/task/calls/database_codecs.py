"""An app's codecs, applied to the results in the table of ``once``.

``Offload`` is left out, because its sweep deletes whatever the store does not refer to.
"""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from typing import Any

import msgspec

from flowfabric.codec import require_size
from flowfabric.contracts.limits import JOURNAL_BYTES_MAX
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.engine.codecs import Codecs
from flowfabric.engine.event_loop import running_loop
from flowfabric.errors import InvalidInput
from flowfabric.reruns.branches import active_branch

log = logging.getLogger("flowfabric.worker")

type Wait = Callable[[Coroutine[Any, Any, Any]], Any]
"""A function that awaits a coroutine from sync code without blocking the event loop."""


class RowCodecs(Codecs):
    """Codecs for sync code that has a transaction open.

    Without ``wait``, plain methods are called in the current thread. Going through the event loop could
    deadlock, because another step may block the loop while it waits for this transaction's locks.

    Sync code in the event loop's own thread cannot await a codec. It is refused, unless its result is None,
    which reveals nothing, or ``may_skip`` allows any row without that codec.
    """

    def __init__(
        self, codecs: Codecs, loop: asyncio.AbstractEventLoop, wait: Wait | None, *, may_skip: bool
    ) -> None:
        vars(self).update(vars(codecs))
        self._codecs = {name: one for name, one in self._codecs.items() if one is not self.offload}
        self._loop, self._wait, self._may_skip = loop, wait, may_skip

    def require_callable(self) -> None:
        """Raise ``InvalidInput`` if the current thread is known to be unable to call a codec.

        A plain method that returns an awaitable shows only in ``to_row``, which still precedes the commit.
        """
        if not self._may_skip and (name := self._uncallable()):
            raise _cannot_await(name)

    def to_row(self, packed: bytes) -> bytes:
        """Apply the codecs to an encoded result."""
        data, encoding = _unpacked(packed)
        if data.strip() == b"null" and encoding == "json" and self._uncallable():
            return packed
        coded = msgspec.msgpack.encode(self._run(self.encode(data, encoding)))
        require_size(coded, JOURNAL_BYTES_MAX, "the result of once(...)")
        return coded

    def from_row(self, packed: bytes) -> bytes:
        """Undo ``to_row``. A result that is plain or undecodable stays as it is."""
        data, encoding = _unpacked(packed)
        plain = self._run(self._decoded(data, coded_header(data, encoding)))
        return packed if plain is None else msgspec.msgpack.encode(plain)

    def _uncallable(self) -> str | None:
        """Return the name of an async codec, if the current thread cannot await it."""
        if self._wait is not None or running_loop() is not self._loop:
            return None
        return next(
            (name for name, one in self._codecs.items() if inspect.iscoroutinefunction(one.encode)), None
        )

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        if self._wait is not None:
            return self._wait(coroutine)
        try:
            coroutine.send(None)
        except StopIteration as ended:
            return ended.value
        raise AssertionError("without `wait`, `_call` never suspends")

    async def _call(self, name: str, method_name: str, data: bytes) -> bytes | None:
        if self._wait is not None:
            return await super()._call(name, method_name, data)
        result = getattr(self._codecs[name], method_name)(data)
        if inspect.isawaitable(result):
            result = self._await_in_loop(name, result, is_encoding=method_name == "encode")
        return None if result is None else bytes(memoryview(result))

    def _await_in_loop(self, name: str, awaitable: Awaitable[Any], *, is_encoding: bool) -> Any:
        if running_loop() is self._loop:
            if inspect.iscoroutine(awaitable):
                awaitable.close()
            if not (is_encoding and self._may_skip):
                raise _cannot_await(name)
            log.warning("a row of once(...) is stored without the codec %r, as when its run began", name)
            return None

        async def awaited() -> Any:
            return await awaitable

        context = copy_context()
        context.run(active_branch.set, None)  # The codec's task is no branch of the handler.
        return context.run(asyncio.run_coroutine_threadsafe, awaited(), self._loop).result()


def _cannot_await(name: str) -> InvalidInput:
    return InvalidInput(
        f"The codec {name!r} is async, so once(...) cannot call it from a sync function in the event loop. "
        "Use an async_sessionmaker, or run the function with asyncio.to_thread.",
        field="once",
    )


def _unpacked(packed: bytes) -> tuple[bytes, str]:
    return msgspec.msgpack.decode(packed, type=tuple[bytes, str])
