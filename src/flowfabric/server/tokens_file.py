"""Reloading the tokens file of a running server. If the file is invalid, the previous tokens stay active."""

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
"""How long the file must be unchanged: a token truncated before its ``namespace`` would get full scope."""


class TokensFile:
    """Keeps a server's tokens in sync with a file.

    Args:
        path: the tokens file. It is reopened on every read, so it may be replaced or be a retargeted symlink.
        tokens: the token set to update.
        others: the tokens that do not come from the file.
    """

    def __init__(self, path: Path, tokens: Tokens, others: tuple[TokenEntry, ...]) -> None:
        self._path = path
        self._tokens = tokens
        self._others = others
        self._reload_requested = asyncio.Event()
        self._is_broken = False

    def reload_soon(self) -> None:
        """Read the file without waiting for the next poll, and log the result even if nothing changed."""
        self._reload_requested.set()

    async def watch(self) -> None:
        """Reload the file whenever its content changes, until cancelled."""
        seen: object = object()  # the file may have changed since the server first read it
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._reload_requested.wait(), POLL_S)
            content = await asyncio.to_thread(self._content)
            if content == seen and not self._reload_requested.is_set():
                continue
            await asyncio.sleep(SETTLE_S)
            entries = await asyncio.to_thread(self._entries)
            if content == await asyncio.to_thread(self._content):
                seen = content
                self._apply(entries)

    def _content(self) -> bytes | None:
        """Return the file's bytes.

        Comparing mtimes would miss two changes in one tick, and a restored copy.
        """
        try:
            return self._path.read_bytes()
        except OSError:
            return None

    def _entries(self) -> list[TokenEntry] | InvalidInput:
        try:
            return read_tokens(self._path)
        except InvalidInput as error:
            return error

    def _apply(self, entries: list[TokenEntry] | InvalidInput) -> None:
        if isinstance(entries, InvalidInput):
            log.error("the tokens file was not reloaded, and the last good tokens still apply: %s", entries)
        elif (
            self._tokens.replace([*entries, *self._others])
            or self._is_broken
            or self._reload_requested.is_set()
        ):
            log.info("reloaded %d token(s) from %s", len(entries), self._path)
        self._is_broken = isinstance(entries, InvalidInput)
        self._reload_requested.clear()
