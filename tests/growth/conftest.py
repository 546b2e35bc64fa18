import pytest


@pytest.fixture(autouse=True)
def _low_bounds(monkeypatch):
    """Lower the bounds that short runs would not reach, because a cost may grow up to its bound."""
    monkeypatch.setattr("flowfabric.engine.operations.retention.EVENTS_PER_STEP", 4)
    monkeypatch.setattr("flowfabric.worker.residents.CONFIRMED_ENTRIES_MAX", 8)
