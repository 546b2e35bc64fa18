"""Web sessions: a signed cookie that stands in for an API token for twelve hours.

The cookie does not contain the token. The cookie's signature is made with the store's signing key, so all
servers that share the store accept the cookie. The signature covers the token's digest, so removing the token
ends the session and its open streams.
"""

import hashlib
import hmac
import re
from typing import Final

from starlette.requests import Request

from flowfabric.core.records import KEYRING_ID, Keyring, SigningKey, key_for
from flowfabric.core.tokens import current_key, verifies
from flowfabric.server.auth import Grant, TokenEntry, wall_clock_ms
from flowfabric.server.service import Service

SESSION_COOKIE: Final = "flowfabric_session"
SESSION_S: Final = 12 * 3_600
_SESSION: Final = re.compile(r"([0-9]{1,16})\.([0-9a-f]{64})")


async def open_session(service: Service, token: str) -> str | None:
    """Return a session cookie value for a token, or None if the token is unknown or has expired."""
    ring, now = await _load_keys(service)
    digest = hashlib.sha256(token.encode()).hexdigest()
    for entry in service.tokens.valid(now):
        if hmac.compare_digest(entry.sha256.lower(), digest):
            ends_at = now + SESSION_S * 1_000
            return f"{ends_at}.{_signature(current_key(ring), entry, ends_at)}"
    return None


async def grant_of(service: Service, request: Request) -> Grant | None:
    """Return the grant for the request's session cookie, or None if there is no valid session."""
    session = _SESSION.fullmatch(request.cookies.get(SESSION_COOKIE, ""))
    if session is None:
        return None
    ends_at, signature = int(session[1]), session[2]
    ring, now = await _load_keys(service)
    if ring is None or ends_at <= now:
        return None
    keys = [key for key in ring.keys if verifies(key, now)]
    for entry in service.tokens.valid(now):
        if any(hmac.compare_digest(_signature(key, entry, ends_at), signature) for key in keys):
            return Grant(entry, wall_clock_ms() + ends_at - now)
    return None


async def _load_keys(service: Service) -> tuple[Keyring | None, int]:
    loaded = await service.engine.store.load([key_for(Keyring, KEYRING_ID)])
    [(_, _, ring)] = loaded.rows
    return (ring if isinstance(ring, Keyring) else None), loaded.now


def _signature(key: SigningKey, entry: TokenEntry, ends_at: int) -> str:
    return hmac.digest(key.secret, f"flowfabric/session/1 {entry.sha256} {ends_at}".encode(), "sha256").hex()
