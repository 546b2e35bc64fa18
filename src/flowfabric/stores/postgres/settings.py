"""The settings of a PostgreSQL store."""

import os
from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.stores.postgres.parameters import Link, link_of
from flowfabric.util.addresses import scheme_only, split_url
lazy from flowfabric.stores.passwords import PasswordSource

CONNECTIONS_MAX: Final = 8
TIMEOUT_MS: Final = 30_000


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The connection settings of a PostgreSQL store."""

    url: str
    direct_url: str | None = None
    """A URL that bypasses the pooler, used for LISTEN when ``url`` points to a pooler."""
    schema: str = "flowfabric"
    connections_max: int = CONNECTIONS_MAX
    timeout_ms: int = TIMEOUT_MS
    pooler: bool | None = None
    """Whether ``url`` points to a pooler; None to detect this on the first connection."""
    listen: bool = True
    password_source: PasswordSource | None = None
    """Where to fetch the password at each login, for a URL that has none."""

    @property
    def label(self) -> str:
        """The database and schema as shown in error messages, without user, password or options."""
        parts = split_url(self.url)
        return f"postgresql://{parts.netloc.rpartition('@')[2]}{parts.path} (schema {self.schema})"

    @property
    def lock_timeout_ms(self) -> int:
        """The maximum time that a commit waits for a lock.

        It is half of ``timeout_ms``, which leaves the other half for writing to disk.
        """
        return max(1, self.timeout_ms // 2)

    @property
    def listen_url(self) -> str | None:
        """The URL for the LISTEN connection, or None to poll for changes instead."""
        if not self.listen:
            return None
        return self.direct_url or (None if self.pooler else self.url)

    def link(self, url: str) -> Link:
        """Parse the connection parameters of ``url`` or ``direct_url``, with defaults from the environment.

        Raises:
            InvalidInput: a parameter is invalid or unsupported.
        """
        try:
            return link_of(url, os.environ)
        except ValueError as error:
            field = "url" if url == self.url else "direct_url"
            raise errors.InvalidInput(
                field=field, value=repr(scheme_only(url)), rule=str(error), rule_is="problem"
            ) from None

    def links(self) -> list[Link]:
        """Return the connection parameters of ``url``, and of ``direct_url`` if it differs."""
        return [self.link(url) for url in dict.fromkeys([self.url, self.direct_url or self.url])]

    def __repr__(self) -> str:
        return f"Settings({self.label})"
