"""The access of a waiting request ends with its token or its session."""

import asyncio

from msgspec.structs import replace

from flowfabric.server import auth
from flowfabric.server.auth import TOKEN_CHARS_MAX, Grant, Role, Tokens, entry_for

ADA, BOB = (entry_for(f"token-of-{name}", name, [Role.OPERATOR], "shop") for name in ("ada", "bob"))


def test_access_ends_when_the_token_is_removed_or_its_rights_change():
    for entry in (BOB, replace(ADA, roles=(Role.READ,)), replace(ADA, namespace="other")):
        tokens = Tokens([ADA])
        assert not tokens.replace([ADA])
        assert tokens.holds(Grant(ADA))
        assert tokens.replace([entry])
        assert not tokens.holds(Grant(ADA))


def test_access_ends_at_the_instant_when_the_token_or_the_session_expires(monkeypatch):
    monkeypatch.setattr(auth, "wall_clock_ms", lambda: 1_000)
    for end, holds in ((1_001, True), (1_000, False)):
        expiring = Tokens([replace(ADA, expires_at=end)])
        assert expiring.holds(Grant(ADA)) is holds
        assert bool(expiring.valid(1_000)) is holds
        assert Tokens([ADA]).holds(Grant(ADA, ends_at=end)) is holds


async def test_a_reload_ends_a_wait_at_once_if_it_removes_the_token():
    tokens = Tokens([ADA])
    waiting = asyncio.create_task(tokens.until_ended(Grant(ADA)))
    for entries in ([ADA], [ADA, BOB], [BOB]):
        tokens.replace(entries)
        for _ in range(5):
            await asyncio.sleep(0)
        assert waiting.done() is (ADA not in entries)
    await waiting


def test_only_the_exact_token_after_the_word_bearer_gives_access():
    token = "t" * TOKEN_CHARS_MAX
    tokens = Tokens([entry := entry_for(token, "ada", [Role.READ], None)])
    headers = f"Bearer {token}", f"Bearer {token}t", token
    assert [tokens.entry_of([header.encode()], 0) for header in headers] == [entry, None, None]
