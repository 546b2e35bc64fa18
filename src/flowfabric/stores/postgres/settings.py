"""The settings of a PostgreSQL store."""

from __future__ import annotations

import os
from typing import Final
from urllib.parse import urlsplit

import msgspec

from flowfabric import errors
from flowfabric.stores.postgres.parameters import Link, link_of

CONNECTIONS_MAX: Final = 8
TIMEOUT_MS: Final = 30_000


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """How the database is reached."""

    url: str
    direct_url: str | None = None
    """Reaches the server itself where ``url`` reaches a pooler; for LISTEN."""
    schema: str = "flowfabric"
    connections_max: int = CONNECTIONS_MAX
    timeout_ms: int = TIMEOUT_MS
    pooler: bool | None = None
    """Whether ``url`` reaches a pooler; None to find out with the first connection."""
    listen: bool = True

    @property
    def place(self) -> str:
        """The database and schema as errors name them: without user, password and options."""
        parts = urlsplit(self.url)
        return f"postgresql://{parts.netloc.rpartition('@')[2]}{parts.path} (schema {self.schema})"

    @property
    def lock_timeout_ms(self) -> int:
        """How long a commit waits for others; the rest of the time is left for the disk."""
        return max(1, self.timeout_ms // 2)

    @property
    def listen_url(self) -> str | None:
        """Where to listen for changes; None to look for them instead."""
        if not self.listen:
            return None
        return self.direct_url or (None if self.pooler else self.url)

    def link(self, url: str) -> Link:
        """The parameters of ``url`` or ``direct_url``, completed from the environment.

        Raises:
            InvalidInput: one of them cannot be applied.
        """
        try:
            return link_of(url, os.environ)
        except ValueError as refusal:
            field = "url" if url == self.url else "direct_url"
            raise errors.InvalidInput(field=field, value=self.place, rule=str(refusal)) from None

    def links(self) -> list[Link]:
        """The link of ``url``, and that of ``direct_url`` if it is another."""
        return [self.link(url) for url in dict.fromkeys([self.url, self.direct_url or self.url])]

    def __repr__(self) -> str:
        return f"Settings({self.place})"
