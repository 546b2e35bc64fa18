"""Concurrent reads as one statement, for scans that ask the same thing about many records."""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Any, Final

from flowfabric.stores.postgres.json_rows import values_as_text

if TYPE_CHECKING:
    from flowfabric.stores.postgres.connections import Connections

_PLACE: Final = re.compile(r"\$(\d+)")

_Waiting = list[tuple[list[Any], asyncio.Future[list[Any]]]]


class MergedReads:
    """Collects reads, and sends one statement for all that have the same SQL.

    All reads of a round are answered together, so tasks that run the same code ask their next question
    together too. Values may be integers, texts, and sequences of texts.
    """

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._waiting: dict[str, _Waiting] = {}
        self._sending: asyncio.Task[None] | None = None

    async def fetch(self, sql: str, *values: Any) -> list[Any]:
        """The rows of one read."""
        answer: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(_for_each(sql, values), []).append((list(values), answer))
        if self._sending is None:
            self._sending = asyncio.create_task(self._send(), name="flowfabric merged reads")
        return await answer

    async def _send(self) -> None:
        await asyncio.sleep(0)  # for reads that start a task of their own first
        waiting, self._waiting, self._sending = self._waiting, {}, None
        rows_of: dict[asyncio.Future[list[Any]], list[Any]] = {
            answer: [] for reads in waiting.values() for _, answer in reads
        }
        try:
            for sql, reads in waiting.items():
                asked = values_as_text([values for values, _ in reads])
                for number, *row in await self._connections.fetch(sql, asked):
                    rows_of[reads[number - 1][1]].append(row)
        except Exception as error:  # noqa: BLE001 - raised by every read of the round
            for answer in rows_of:
                if not answer.done():
                    answer.set_exception(error)
        for answer, rows in rows_of.items():
            if not answer.done():
                answer.set_result(rows)


def _for_each(sql: str, values: tuple[Any, ...]) -> str:
    """The statement, run for each list of values in a JSON array. A row begins with its list's number."""

    def read(place: re.Match[str]) -> str:
        index = int(place[1]) - 1
        if isinstance(values[index], list | tuple):
            return f"ARRAY(SELECT jsonb_array_elements_text(merged.given -> {index}))"
        return f"(merged.given ->> {index})" + ("" if isinstance(values[index], str) else "::bigint")

    return (
        "SELECT merged.position, answered.* FROM jsonb_array_elements($1::text::jsonb) "
        f"WITH ORDINALITY AS merged (given, position), LATERAL ({_PLACE.sub(read, sql)}) AS answered"
    )
