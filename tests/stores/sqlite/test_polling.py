"""The pauses between a SQLite store's polls for the commits of other processes."""

from types import SimpleNamespace

import pytest

from flowfabric.stores.sqlite import store as module


@pytest.mark.parametrize(("stalls", "longest_s"), [(1, module.POLL_S), (3, module.POLL_S_MAX)])
async def test_only_repeated_stalls_of_the_event_loop_slow_the_polling(
    tmp_path, monkeypatch, stalls, longest_s
):
    store, pauses, now = module.SqliteStore(str(tmp_path / "work.db")), [], 0.0

    async def sleep(seconds):
        nonlocal now
        pauses.append(seconds)
        now += seconds + 0.3 * (len(pauses) <= stalls)

    await store.open()
    with monkeypatch.context() as patch:
        patch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
        patch.setattr(module, "asyncio", SimpleNamespace(sleep=sleep))
        await store.wait_for_change(2_000)
    await store.close()
    assert max(pauses) == longest_s
