"""Following events for days: stores and servers are away now and then."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from flowfabric import errors
from flowfabric.cli.verbs import events


class Feed:
    """Gives what it was made with, or raises it."""

    def __init__(self, *found: Any) -> None:
        self._found = list(found)

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        found = self._found.pop(0)
        if isinstance(found, Exception):
            raise found
        return found


async def test_a_server_that_is_away_is_waited_for_and_told_of_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(events, "RETRY_DELAY_S", 0)
    gone = errors.StoreUnreachable("gone.")
    feed = Feed(gone, gone, "event", StopAsyncIteration())
    assert await events.next_event(feed) == "event"
    assert await events.next_event(feed) is None
    assert capsys.readouterr().err == "gone. Retrying until it responds.\n"


async def test_a_permanent_error_ends_following() -> None:
    with pytest.raises(errors.StoreCorrupt):
        await events.next_event(Feed(errors.StoreCorrupt()))
