"""Two submissions with one idempotency key, of which the second comes between the first one's commits."""

import itertools

import pytest

from flowfabric import errors
from flowfabric.contracts import TENANT_TAG
from flowfabric.stores.memory import MemoryStore
from tests.campaigns.interleavings.overtaking import Gate
from tests.kit.harness import Bed

TENANTS = {
    "none": {},
    "inherited acme": {"tags": {TENANT_TAG: "acme"}, "uncompared_tags": (TENANT_TAG,)},
    "named acme": {"tags": {TENANT_TAG: "acme"}},
    "named globex": {"tags": {TENANT_TAG: "globex"}},
}


async def submit(bed, tenant, outcomes):
    try:
        created = await bed.execute(bed.creation(idempotency_key="key", **TENANTS[tenant]))
    except errors.IdempotencyConflict:
        return
    outcomes.append(created.execution_id)


@pytest.mark.central
@pytest.mark.parametrize(("first", "second"), list(itertools.permutations(TENANTS, 2)))
async def test_a_submission_that_names_its_tenant_shares_no_run_with_another_tenant(first, second):
    is_repeat = {first, second} in ({"none", "inherited acme"}, {"named acme", "inherited acme"})
    for call in itertools.count(1):
        gate, run_ids = Gate(MemoryStore()), []
        async with Bed(gate) as bed, Bed(gate.inner, clock=bed.clock) as other:
            gate.calls, gate.before_call, gate.rival = 0, call, lambda: submit(other, second, run_ids)  # noqa: B023
            await submit(bed, first, run_ids)
            if gate.calls < call:
                break
            assert (len(run_ids), len(set(run_ids))) == (1 + is_repeat, 1), call
    assert call > 3
