"""Reloading the tokens file of a running server. If the file is invalid, the previous tokens stay active."""

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from flowfabric.errors import InvalidInput
from flowfabric.server.auth import GroupEntry, TokenEntry, Tokens, UserEntry, read_tokens_and_users
from flowfabric.util.threads import ThreadPool

type Entries = tuple[tuple[TokenEntry, ...], tuple[UserEntry | GroupEntry, ...]]

log = logging.getLogger("flowfabric.server")

POLL_S: Final = 1.0
SETTLE_S: Final = 0.2
"""How long the tokens file must stay unchanged before its content is applied.

This avoids applying a partly written file, in which an entry that is cut off before its ``namespace`` line
would be valid in all namespaces.
"""


class TokensFile:
    """Keeps a server's tokens, users and groups in sync with a file.

    Args:
        path: the tokens file. It is reopened on every read, so the file may be replaced, or the path may be
            a symlink whose target changes.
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
        """Trigger a reload before the next poll is due. The result is logged even if nothing changed."""
        self._reload_requested.set()

    async def watch(self) -> None:
        """Reload the file whenever its content changes, until cancelled."""
        # Start with a placeholder that differs from any file content, so that the first poll reloads the
        # file. The file may have changed since the server first read it.
        seen: object = object()
        thread = ThreadPool("flowfabric-tokens", 1)  # A worker in this process may fill the default pool.
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._reload_requested.wait(), POLL_S)
            content = await thread.run(self._content)
            if content == seen and not self._reload_requested.is_set():
                continue
            await asyncio.sleep(SETTLE_S)
            entries = await thread.run(self._entries)
            if content == await thread.run(self._content):
                seen = content
                self._apply(entries)

    def _content(self) -> bytes | None:
        """Return the file's bytes, or None if the file cannot be read.

        Changes are detected by comparing content. Comparing modification times would miss a second change
        within one clock tick, or a copy that was restored with its old timestamp.
        """
        try:
            return self._path.read_bytes()
        except OSError:
            return None

    def _entries(self) -> Entries | InvalidInput:
        try:
            return read_tokens_and_users(self._path)
        except InvalidInput as error:
            return error

    def _apply(self, entries: Entries | InvalidInput) -> None:
        if isinstance(entries, InvalidInput):
            log.error("the tokens file was not reloaded, so the previous tokens still apply: %s", entries)
        else:
            tokens, users = entries
            has_changed = self._tokens.replace([*tokens, *self._others], users)
            if has_changed or self._is_broken or self._reload_requested.is_set():
                of_users = f" and {len(users)} user(s) or group(s)" if users else ""
                log.info("reloaded %d token(s)%s from %s", len(tokens), of_users, self._path)
        self._is_broken = isinstance(entries, InvalidInput)
        self._reload_requested.clear()
