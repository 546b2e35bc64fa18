"""Pool processes under a simulation."""

import pytest

from flowfabric import errors
from flowfabric.testing import simulate
from tests.testing.simulation import pooled

pytestmark = pytest.mark.subprocess


def test_a_pool_process_does_not_reach_the_real_store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with simulate(pooled.ff), pytest.raises(errors.RunFailed, match="is in a simulation"):
        pooled.ff.submit(pooled.report).result()
    assert list(tmp_path.iterdir()) == []
