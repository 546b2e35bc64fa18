"""The history that the benchmark of growth copies is as good as one that was run."""

from bench import growth
from flowfabric import FlowFabric
from flowfabric.audit import audit


async def test_copied_executions_are_counted_and_keep_every_invariant(monkeypatch) -> None:
    monkeypatch.setattr(growth, "BATCH", 10)
    async with FlowFabric("memory://") as app:
        await growth.fill(app, 30, finished=True)
        await growth.fill(app, 30, finished=False)
        assert [await app.runs(state=state).count() for state in ("completed", "waiting")] == [30, 30]
        assert not (await audit(app.engine)).violations
