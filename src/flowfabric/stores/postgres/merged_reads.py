"""Batching of concurrent reads into one statement, for scans that run the same query for many records."""

import asyncio
import re
from typing import Any, Final

from flowfabric.stores.postgres.connections import Connections
from flowfabric.stores.postgres.json_rows import values_as_text

_PLACEHOLDER: Final = re.compile(r"\$(\d+)")

_Waiting = list[tuple[list[Any], asyncio.Future[list[Any]]]]


class MergedReads:
    """Collects concurrent reads, and sends one statement for all reads that have the same SQL.

    All reads of a batch complete together, so tasks that run the same code also issue their next reads
    together. Parameter values can be integers, strings and sequences of strings.
    """

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._waiting: dict[str, _Waiting] = {}
        self._sending: asyncio.Task[None] | None = None

    async def fetch(self, sql: str, *values: Any) -> list[Any]:
        """Add a read to the next batch and return its rows."""
        future: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(_for_each(sql, values), []).append((list(values), future))
        if self._sending is None:
            self._sending = asyncio.create_task(self._send(), name="flowfabric merged reads")
        batch, sending = self._waiting, self._sending
        try:
            return await future
        except asyncio.CancelledError:
            # The statement must not outlive its last reader, whose caller may close the store next.
            if all(answer.done() for reads in batch.values() for _, answer in reads):
                if self._sending is sending:
                    self._waiting, self._sending = {}, None
                if not sending.cancelling():
                    sending.cancel()
                await asyncio.wait([sending])
            raise

    async def _send(self) -> None:
        # Yield to the event loop once, so that reads in newly created tasks can still join this batch.
        await asyncio.sleep(0)
        waiting, self._waiting, self._sending = self._waiting, {}, None
        rows_of: dict[asyncio.Future[list[Any]], list[Any]] = {
            future: [] for reads in waiting.values() for _, future in reads
        }
        try:
            for sql, reads in waiting.items():
                parameters = values_as_text([values for values, _ in reads])
                for number, *row in await self._connections.fetch(sql, parameters):
                    rows_of[reads[number - 1][1]].append(row)
        except Exception as error:  # noqa: BLE001 - re-raised by every read of the batch
            for answer in rows_of:
                if not answer.done():
                    answer.set_exception(error)
        for answer, rows in rows_of.items():
            if not answer.done():
                answer.set_result(rows)


def _for_each(sql: str, values: tuple[Any, ...]) -> str:
    """Rewrite a query so that it runs once for each parameter list in a JSON array.

    The first column of each result row is the position of its parameter list in the array.
    """

    def read(match: re.Match[str]) -> str:
        index = int(match[1]) - 1
        if isinstance(values[index], list | tuple):
            return f"ARRAY(SELECT jsonb_array_elements_text(merged.given -> {index}))"
        return f"(merged.given ->> {index})" + ("" if isinstance(values[index], str) else "::bigint")

    return (
        "SELECT merged.position, answered.* FROM jsonb_array_elements($1::text::jsonb) "
        f"WITH ORDINALITY AS merged (given, position), LATERAL ({_PLACEHOLDER.sub(read, sql)}) AS answered"
    )
