"""Two submissions with one idempotency key, of which the second comes between the first one's commits."""

import itertools

import pytest

from flowfabric import errors
from flowfabric.contracts import TENANT_TAG
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.submissions import reserve_key
from flowfabric.stores.memory import MemoryStore
from tests.campaigns.interleavings.overtaking import Gate
from tests.kit.harness import Bed

TENANTS = {
    "none": {},
    "inherited acme": {"tags": {TENANT_TAG: "acme"}, "uncompared_tags": (TENANT_TAG,)},
    "inherited globex": {"tags": {TENANT_TAG: "globex"}, "uncompared_tags": (TENANT_TAG,)},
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
async def test_a_submission_shares_no_run_with_another_tenant(first, second):
    is_repeat = first.split()[-1] == second.split()[-1]
    for call in itertools.count(1):
        gate, run_ids = Gate(MemoryStore()), []
        async with Bed(gate) as bed, Bed(gate.inner, clock=bed.clock) as other:
            gate.calls, gate.before_call, gate.rival = 0, call, lambda: submit(other, second, run_ids)  # noqa: B023
            await submit(bed, first, run_ids)
            if gate.calls < call:
                break
            assert (len(run_ids), len(set(run_ids))) == (1 + is_repeat, 1), call
    assert call > 3


@pytest.mark.central
async def test_a_named_tenant_gets_no_run_that_a_third_submission_has_created_for_another():
    for call in itertools.count(1):
        gate, own, others = Gate(MemoryStore()), [], []
        async with Bed(gate) as bed, Bed(gate.inner, clock=bed.clock) as other:
            stalled = other.creation(idempotency_key="key", **TENANTS["inherited acme"])
            await reserve_key(other.engine, stalled, Envelope(request_id="stalled"), ())
            gate.calls, gate.before_call = 0, call
            gate.rival = lambda: submit(other, "inherited globex", others)  # noqa: B023
            await submit(bed, "named acme", own)
            if gate.calls < call:
                break
            for run_id in own:
                assert (await bed.execution(run_id)).tags[TENANT_TAG] == "acme", call
    assert call > 3
