"""A running server follows its tokens file."""

import asyncio
import logging

import pytest

from flowfabric.server import Role, auth, entry_for, tokens_file
from flowfabric.server.auth import Grant, Tokens, read_tokens
from flowfabric.server.tokens_file import TokensFile
from tests.support.polling import until

pytestmark = pytest.mark.realtime

FIXED = entry_for("fixed", "fixed", [Role.ADMIN], None)


def text_of(*names):
    return "".join(
        f'[[token]]\nname = "{name}"\nsha256 = "{entry_for(name, name, [], None).sha256}"\n' for name in names
    )


class Followed:
    def __init__(self, path):
        path.write_text(text_of("ana", "ben"))
        self.path, self.tokens = path, Tokens([*read_tokens(path), FIXED])
        self.file = TokensFile(path, self.tokens, (FIXED,))

    def names(self):
        return [entry.name for entry in self.tokens.valid(0)]


@pytest.fixture
async def followed(tmp_path, monkeypatch):
    monkeypatch.setattr(tokens_file, "POLL_S", 0.005)
    monkeypatch.setattr(tokens_file, "SETTLE_S", 0.005)
    found = Followed(tmp_path / "tokens.toml")
    watch = asyncio.create_task(found.file.watch())
    yield found
    watch.cancel()
    await asyncio.gather(watch, return_exceptions=True)


@pytest.mark.central
async def test_a_change_is_applied_and_the_token_of_the_environment_stays(followed) -> None:
    followed.path.write_text(text_of("ana", "eve"))
    await until(lambda: followed.names() == ["ana", "eve", "fixed"])


@pytest.mark.central
async def test_a_link_that_is_moved_is_followed(followed, tmp_path) -> None:
    (tmp_path / "new.toml").write_text(text_of("eve"))
    (tmp_path / "link").symlink_to(tmp_path / "new.toml")
    (tmp_path / "link").replace(followed.path)
    await until(lambda: followed.names() == ["eve", "fixed"])


@pytest.mark.parametrize("text", [None, "", "# nobody\n", "[[token]", "a = " + "[" * 5_000], ids=range(5))
async def test_a_broken_file_keeps_the_last_good_tokens_until_it_is_repaired(followed, caplog, text) -> None:
    followed.path.unlink() if text is None else followed.path.write_text(text)
    await until(lambda: caplog.records)
    assert followed.names() == ["ana", "ben", "fixed"]
    followed.path.write_text(text_of("eve"))
    await until(lambda: followed.names() == ["eve", "fixed"])
    [record] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert str(followed.path) in record.message


@pytest.mark.central
async def test_a_signal_does_not_wait_for_the_next_poll(followed, monkeypatch, caplog) -> None:
    monkeypatch.setattr(tokens_file, "POLL_S", 3_600)
    caplog.set_level(logging.INFO)
    for count in (1, 2):  # the first may fall into a poll that had begun
        followed.file.reload_soon()
        await until(lambda count=count: caplog.text.count("reloaded 2 token(s)") == count)


@pytest.mark.central
async def test_a_grant_ends_with_its_session_and_outlasts_other_changes(monkeypatch) -> None:
    tokens, session = Tokens([FIXED]), Grant(FIXED, ends_at=1_000)
    monkeypatch.setattr(auth, "wall_clock_ms", lambda: 999)
    tokens.replace([entry_for("eve", "eve", [Role.READ], None), FIXED])
    assert tokens.holds(session)
    monkeypatch.setattr(auth, "wall_clock_ms", lambda: 1_000)
    assert (tokens.holds(session), tokens.holds(Grant(FIXED))) == (False, True)
