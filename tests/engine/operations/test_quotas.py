"""Listing the keys of a quota policy."""

from flowfabric import Task
from flowfabric.contracts import ListQuotaKeysArgs


async def test_the_busiest_keys_come_first_and_the_limit_cuts_the_list(ff, sim):
    @ff.handler(quota="q", quota_key=lambda name: name[0])
    async def load(task: Task, name: str) -> None: ...

    quota = await ff.create_quota("q", max_requests=1)
    await ff.submit_many(load, ["a0", "b0", "b1", "b2", "b3", "c0", "c1", "c2"])
    await sim.settle()
    listed = await ff.engine.execute(ListQuotaKeysArgs(quota_policy_id=quota.quota_policy_id, limit=2))
    assert [usage.key for usage in listed.keys] == ["b", "c"]
