"""Reloading the tokens file of a running server. A broken file keeps the last good tokens."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from flowfabric.errors import InvalidInput
from flowfabric.server.auth import read_tokens

if TYPE_CHECKING:
    from pathlib import Path

    from flowfabric.server.auth import TokenEntry, Tokens

log = logging.getLogger("flowfabric.server")

POLL_S: Final = 1.0
SETTLE_S: Final = 0.2
"""A file must stay the same for so long: cut off before its ``namespace``, a token would open everything."""


class TokensFile:
    """Keeps a server's tokens equal to a file.

    Args:
        path: the file. It is opened anew each time, so it may be replaced or be a link that is moved.
        tokens: what is updated.
        others: the tokens that do not come from the file.
    """

    def __init__(self, path: Path, tokens: Tokens, others: tuple[TokenEntry, ...]) -> None:
        self._path = path
        self._tokens = tokens
        self._others = others
        self._asked = asyncio.Event()
        self._is_broken = False

    def reload_soon(self) -> None:
        """Read the file without waiting for the next poll, and log the result even if nothing changed."""
        self._asked.set()

    async def watch(self) -> None:
        """Reload the file whenever its content changes, until cancelled."""
        seen: object = object()  # it may have changed since the server read it
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._asked.wait(), POLL_S)
            content = await asyncio.to_thread(self._content)
            if content == seen and not self._asked.is_set():
                continue
            await asyncio.sleep(SETTLE_S)
            found = await asyncio.to_thread(self._entries)
            if content == await asyncio.to_thread(self._content):
                seen = content
                self._apply(found)

    def _content(self) -> bytes | None:
        """A time of modification would miss two changes in one tick, and a restored copy."""
        try:
            return self._path.read_bytes()
        except OSError:
            return None

    def _entries(self) -> list[TokenEntry] | InvalidInput:
        try:
            return read_tokens(self._path)
        except InvalidInput as error:
            return error

    def _apply(self, found: list[TokenEntry] | InvalidInput) -> None:
        if isinstance(found, InvalidInput):
            log.error("the tokens file was not reloaded, and the last good tokens still apply: %s", found)
        elif self._tokens.replace([*found, *self._others]) or self._is_broken or self._asked.is_set():
            log.info("reloaded %d token(s) from %s", len(found), self._path)
        self._is_broken = isinstance(found, InvalidInput)
        self._asked.clear()
