"""The context managers that ``task.reserve`` returns."""

from typing import Self

from flowfabric.task.calls.reservations import ReserveBlock
from flowfabric.task.journal.reserved_threads import install_thread_hooks
from flowfabric.task.runtime import Runtime


class Reservation:
    """Amounts that are reserved in budgets while a paid call runs; see ``Task.reserve``."""

    def __init__(self, block: ReserveBlock) -> None:
        self._block = block
        install_thread_hooks()

    def settle(self, **amounts: int) -> None:
        """Set the block's actual cost, which is charged in full when the block ends, even beyond a limit.

        If this method is called again, the later amount for a dimension replaces the earlier amount.

        Raises:
            InvalidInput: an amount is negative or not an integer.
            RuntimeError: the method was called outside the block.
        """
        self._block.settle(amounts)

    async def __aenter__(self) -> Self:
        await self._block.enter()
        self._block.open()
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        with self._block.at_work:
            await self._block.leave(has_raised=raised is not None)


class SyncReservation:
    """A ``Reservation`` for sync handlers, used with ``with`` instead of ``async with``."""

    def __init__(self, runtime: Runtime, block: ReserveBlock) -> None:
        self._runtime, self._block = runtime, block
        install_thread_hooks()

    def settle(self, **amounts: int) -> None:
        """Set the block's actual cost; see ``Reservation.settle``."""
        self._block.settle(amounts)

    def __enter__(self) -> Self:
        self._runtime.block_on(self._block.enter())
        self._block.open()
        return self

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        with self._block.at_work:
            self._runtime.block_on(self._block.leave(has_raised=raised is not None))
