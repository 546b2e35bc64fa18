"""The modes of the worker's cache in which generated handlers and pairs run."""

import asyncio
import random
from contextlib import contextmanager
from unittest import mock

from flowfabric.worker.runs.cache import RunCache

CACHE_MODES = ("off", "on", "evicting")
EVERY_RUN = {"journal_cache_mb": 64, "journal_cache_min_entries": 0}
"""The worker options with which every run counts as long."""


@contextmanager
def cache_options(mode, seed=0):
    """Yield a simulation's options. In the mode ``evicting``, half of the paused handlers are evicted."""
    chance, admit = random.Random(seed), RunCache.admit

    def admit_briefly(cache, resident):
        if chance.random() < 0.5:
            evict = chance.choice([cache.discard, cache._evict_resident])
            asyncio.get_running_loop().call_soon(evict, resident.lease.claim.execution_id)
        return admit(cache, resident)

    with mock.patch.object(RunCache, "admit", admit_briefly if mode == "evicting" else admit):
        yield {"journal_cache_mb": 0} if mode == "off" else EVERY_RUN
