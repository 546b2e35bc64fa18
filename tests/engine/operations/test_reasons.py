"""The label of a group of failed or failing executions is true of each of them."""

import pytest

from flowfabric import contracts as c
from flowfabric.core import filters
from flowfabric.core.error_patterns import coarse_pattern_of
from flowfabric.engine.operations import reasons
from flowfabric.errors import RunFailed
from flowfabric.stores.memory import MemoryStore
from tests.kit.harness import Bed

RETRIED = c.ExecutionPolicy(
    retry_policy=c.RetryPolicy(max_retries=1, backoff=c.FixedBackoff(delay_ms=60_000))
)


@pytest.fixture
async def bed():
    async with Bed(MemoryStore()) as bed:
        yield bed
        await bed.check()


@pytest.fixture(params=["failed", "failing"])
def groups_after(request, bed):
    is_failing = request.param == "failing"

    async def groups_after(*errors):
        for error in errors:
            bed.clock.now_ms += 1
            await bed.fail(await bed.start(policy=RETRIED if is_failing else None), failure_reason=error)
        groups = await bed.execute(c.ListFailureReasonsArgs(failing=is_failing))
        for group in groups:
            selection = c.ExecutionFilter(reason_id=group.reason_id, failing=is_failing)
            assert (await bed.execute(c.CountExecutionsArgs(filter=selection))).count == group.count
        return [(group.count, group.text) for group in groups]

    return groups_after


async def test_statuses_and_hosts_separate_groups(groups_after):
    errors = [f"order {order}: HTTP {status}" for order, status in enumerate([503, 402, 402, *[503] * 4])]
    assert await groups_after(*errors, "bank.example timed out", "sms.example timed out") == [
        (5, "order … HTTP 503"),
        (2, "order … HTTP 402"),
        (1, "sms.example timed out"),
        (1, "bank.example timed out"),
    ]


async def test_a_label_keeps_only_what_all_errors_have(groups_after):
    assert await groups_after(*["no 'name' in 'a'"] * 6) == [(6, "no 'name' in 'a'")]
    assert await groups_after("no 'name' in 'b'", *["no 'name' in 'a'"] * 6) == [(13, "no 'name' in …")]


async def test_a_group_that_is_too_large_to_compare_has_its_pattern(groups_after, monkeypatch):
    monkeypatch.setattr(reasons, "COMPARED_MAX", 5)
    errors = (f"HTTP 503 for 'order' {order}" for order in range(6))
    assert await groups_after(*errors) == [(6, "HTTP 503 for … …")]


@pytest.mark.parametrize("compared_max", [0, 100])
async def test_the_group_of_an_earlier_release_claims_no_status(groups_after, monkeypatch, compared_max):
    monkeypatch.setattr(reasons, "COMPARED_MAX", compared_max)
    with monkeypatch.context() as earlier:
        earlier.setattr(filters, "pattern_of", coarse_pattern_of)
        await groups_after(*(f"HTTP {status}" for status in [503, 402, *[503] * 5]))
    assert await groups_after("HTTP 503") == [(7, "HTTP …"), (1, "HTTP 503")]


async def test_a_handler_whose_errors_name_many_hosts_hides_no_other(bed, monkeypatch):
    monkeypatch.setattr(reasons, "REASONS_MAX", 2)
    monkeypatch.setattr(reasons, "EXAMINED_PER_CALL", 5)
    for kind, error in [*[("charge", "declined")] * 2, *(("hook", f"{n}.example is down") for n in range(6))]:
        bed.clock.now_ms += 1
        await bed.fail(await bed.start(execution_kind=kind), failure_reason=error)
    groups = await bed.execute(c.ListFailureReasonsArgs())
    assert [(one.kind, one.count, one.exact) for one in groups] == [
        ("charge", 2, True),
        *[("hook", 1, False)] * 3,
    ]


async def test_parents_are_grouped_and_found_by_their_childrens_errors(groups_after, bed):
    child = "{fp:86}:0f2b4b4e-6c0e-4a39-8f0e-2a6b9d8f1c22"
    errors = (RunFailed(execution_id=child, reason=one) for one in ("no item 1", "no item 2", "declined"))
    groups = await groups_after(*(f"RunFailed: {error}" for error in errors))
    assert groups == [(2, "an awaited run failed: no item …"), (1, "an awaited run failed: declined")]
    assert (
        await bed.execute(c.CountExecutionsArgs(filter=c.ExecutionFilter(reason=groups[0][1])))
    ).count == 2
