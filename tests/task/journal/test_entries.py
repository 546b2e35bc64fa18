"""A run's copy of its journal."""

from types import SimpleNamespace
from unittest.mock import MagicMock

from flowfabric.contracts.journal import JournalPage
from flowfabric.task.journal.entries import Entries


async def test_the_whole_journal_is_read_again_only_for_an_entry_that_was_committed_late():
    stored, reads = [], []

    async def execute(read):
        reads.append(read.since)
        page = sorted(
            (one for one in stored if one.recorded_at >= read.since), key=lambda one: one.recorded_at
        )
        return JournalPage(entries=tuple(page), total=len(stored) if read.with_total else None)

    entries = Entries(MagicMock(execute=execute), ())
    entries.now_ms = 0
    for ordinal, recorded_at in enumerate([10, 20, 15]):
        stored.append(SimpleNamespace(name="step", ordinal=ordinal, recorded_at=recorded_at))
        await entries.read_again()
        assert list(entries.recorded.values()) == stored
    assert reads == [0, 10, 20, 0]
