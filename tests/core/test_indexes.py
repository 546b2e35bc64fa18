"""Index rows follow from records."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.check import check
from flowfabric.contracts.limits import (
    LANE_BYTES_MAX,
    NAME_CHARS_MAX,
    PRIORITY_MAX,
    REGISTERED_NAMES_BYTES_MAX,
    SAFE_INTEGER_MAX,
)
from flowfabric.contracts.states import BlockingReason
from flowfabric.contracts.workers import RegisterWorkerArgs
from flowfabric.core.indexes import (
    AGEING_MS_PER_DOUBLING,
    ELIGIBLE,
    FOREVER,
    HEAD_START_MS_MAX,
    INDEXED_BYTES_MAX,
    claim_order,
    eligible_scope,
    index_rows,
    index_scope,
    kind_scope,
    requirement_of,
)
from flowfabric.core.records import (
    RECORD_TYPES,
    Blocker,
    Dedup,
    Execution,
    JournalRecord,
    KeyReservation,
    Payload,
    StreamMeta,
    handler_for,
)
from flowfabric.core.vocabulary import BlockerKind
from tests.core import requests
from tests.core.harness import INSTANCE, LANE, NAMESPACE, START_MS, TTL_MS, Rulebook

LANE_SCOPE = index_scope(NAMESPACE, LANE)
priorities = st.integers(0, PRIORITY_MAX)
instants = st.integers(0, 2**41)


@given(since=instants, one=priorities, other=priorities)
def test_of_equal_waiting_times_the_higher_priority_goes_first(since, one, other):
    assert (one > other) == (claim_order(one, since) < claim_order(other, since))


@given(priority=priorities, one=instants, other=instants)
def test_of_equal_priorities_the_longer_waiting_time_goes_first(priority, one, other):
    assert (one < other) == (claim_order(priority, one) < claim_order(priority, other))


@given(low=priorities, high=priorities, since=instants, returns=st.booleans())
def test_later_work_overtakes_by_at_most_the_greatest_head_start(low, high, since, returns):
    later = since + HEAD_START_MS_MAX + 1
    assert claim_order(low, since) < claim_order(high, later, returns=returns)


@pytest.mark.parametrize("priority", [0, 1, 3, 7, 1023])
def test_a_doubling_of_priority_is_worth_the_documented_waiting(priority):
    earlier, later = 0, AGEING_MS_PER_DOUBLING
    assert claim_order(2 * priority + 1, later) == claim_order(priority, earlier)


@given(priority=priorities, since=instants, returns=st.booleans())
def test_the_place_in_the_queue_is_a_number_that_every_store_keeps_exactly(priority, since, returns):
    assert 0 <= claim_order(priority, since, returns=returns) <= SAFE_INTEGER_MAX


def test_work_that_resumes_goes_before_fresh_work_of_its_priority(book):
    resumed, fence = book.start()
    book.run(requests.delay(resumed, fence, book.now + 5))
    fresh = book.create()
    book.advance(5)
    book.run(requests.promote(resumed))
    [first, second] = sorted(row for row in book.rows() if row[0] == "eligible")
    assert (first[3], second[3]) == (resumed, fresh)


class TestExecution:
    def test_one_that_waits(self, book):
        execution_id = book.create(priority=3)
        assert book.rows(execution_id) == {
            ("created", NAMESPACE, START_MS, execution_id),
            ("kinds", kind_scope(NAMESPACE, "kind"), START_MS, execution_id),
            (
                "eligible",
                index_scope(NAMESPACE, LANE, handler_for("kind"), ""),
                claim_order(3, START_MS),
                execution_id,
            ),
        }

    def test_one_that_is_delayed(self, book):
        execution_id = book.create(delay_until=START_MS + 5)
        rows = book.rows(execution_id)
        assert ("delayed", LANE_SCOPE, START_MS + 5, execution_id) in rows
        assert ("due_execution", "", START_MS + 5, execution_id) in rows

    @pytest.mark.parametrize("kind", [kind for kind in BlockerKind if kind is not BlockerKind.TIME])
    def test_one_that_is_blocked_stands_under_its_first_blocker(self, book, kind):
        execution_id = book.create()
        execution = book.execution(execution_id)
        execution.blockers = (Blocker(kind=kind, reason=BlockingReason.PAUSED_BY_POLICY),)
        book.put(execution)
        assert ("blocked", index_scope(LANE_SCOPE, kind), START_MS, execution_id) in book.rows(execution_id)

    def test_one_that_runs(self, book):
        execution_id, _ = book.start()
        expires_at = START_MS + TTL_MS
        assert book.rows(execution_id) == {
            ("created", NAMESPACE, START_MS, execution_id),
            ("kinds", kind_scope(NAMESPACE, "kind"), START_MS, execution_id),
            ("active", LANE_SCOPE, expires_at, execution_id),
            ("due_execution", "", expires_at, execution_id),
            ("worker_leases", index_scope(NAMESPACE, INSTANCE), expires_at, execution_id),
        }

    def test_one_that_has_ended(self, book):
        execution_id = book.create(execution_deadline_at=START_MS + 5)
        book.advance(3)
        book.run(requests.cancel(execution_id))
        assert book.rows(execution_id) == {
            ("created", NAMESPACE, START_MS, execution_id),
            ("kinds", kind_scope(NAMESPACE, "kind"), START_MS, execution_id),
            ("terminal", index_scope(LANE_SCOPE, "cancelled"), START_MS + 3, execution_id),
            ("retention", "", START_MS + 3, execution_id),
        }

    def test_one_that_is_suspended_stands_where_its_suspension_says(self, book):
        execution_id, _ = book.start()
        book.suspend(execution_id, timeout_at=START_MS + 5)
        rows = book.rows(execution_id)
        assert ("suspended", LANE_SCOPE, START_MS + 5, execution_id) in rows
        assert ("due_suspension", "", START_MS + 5, execution_id) in rows

    def test_a_suspension_without_a_timeout_sorts_behind_all_others(self, book):
        execution_id, _ = book.start()
        book.suspend(execution_id)
        assert ("suspended", LANE_SCOPE, FOREVER, execution_id) in book.rows(execution_id)
        assert "due_suspension" not in book.indexes(execution_id)


class TestOthers:
    def test_a_reservation_is_due_by_its_window_or_while_open_by_its_age(self):
        reservation = KeyReservation(
            partition_tag="{fp:1}",
            namespace="n",
            idempotency_key="k",
            execution_id="e",
            digest=b"",
            created_at=1,
            expires_at=9,
        )
        identity = reservation.identity
        assert index_rows(reservation) == {("due_reservation", "open", 1, identity)}
        confirmed = replace(reservation, confirmed=True)
        assert index_rows(confirmed) == {("due_reservation", "confirmed", 9, identity)}

    def test_a_remembered_answer_is_due_at_the_end_of_its_window(self):
        dedup = Dedup(scope="e/signal", dedup_key="k", digest=b"", value=b"", expires_at=7)
        assert index_rows(dedup) == {("due_dedup", "", 7, "e/signal/k")}

    def test_journals_of_the_generations_are_listed_apart(self):
        entry = JournalRecord(execution_id="e", generation=2, name="n", ordinal=1, kind="step", recorded_at=3)
        assert index_rows(entry) == {("journal", index_scope("e", "2"), 3, entry.identity)}

    def test_a_stream_is_due_only_with_live_frames(self):
        stream = StreamMeta(execution_id="e", attempt_index=0, created_at=1)
        assert index_rows(stream) == set()
        live = replace(stream, live_expires_at=4)
        assert index_rows(live) == {("due_live_frames", "", 4, "e/0")}

    def test_a_payload_is_in_no_index(self):
        assert index_rows(Payload(execution_id="e", data=b"")) == set()


def test_rows_of_another_lane_or_namespace_never_share_a_scope():
    book = Rulebook()
    one, other = book.create(lane_id="a"), book.create(lane_id="b")
    scopes = [{row[1] for row in book.rows(each) if row[0] == "eligible"} for each in (one, other)]
    assert scopes[0].isdisjoint(scopes[1])


LONGEST = "\U0001f600" * NAME_CHARS_MAX
CAPABILITIES = tuple(f"{number:0255}" for number in range(16))
GIVEN = {
    "execution_id": "{fp:255}:01997b3e-8000-7000-8000-000000000000",
    "partition_tag": "{fp:255}",
    "lane_id": "x" * LANE_BYTES_MAX,
    "lanes": ("x" * LANE_BYTES_MAX,),
    "worker_instance_id": LONGEST[: (REGISTERED_NAMES_BYTES_MAX - 2 * len(LONGEST.encode())) // 4],
    "required_capabilities": CAPABILITIES,
    "requirement": requirement_of(CAPABILITIES),
}
"""What has another form than a name of any length."""


@pytest.mark.parametrize("record_type", RECORD_TYPES.values(), ids=lambda record_type: record_type.KIND)
def test_the_longest_names_fit_into_the_indexes_of_every_store(record_type):
    record = longest(msgspec.inspect.type_info(record_type))
    assert len(record.key.encode()) <= INDEXED_BYTES_MAX
    for name, scope, _, member in index_rows(record):
        assert len(f"{name}{scope}{member}".encode()) <= INDEXED_BYTES_MAX, name


def test_work_that_requires_the_most_fits_into_the_index_of_claimable_work():
    execution = longest(msgspec.inspect.type_info(Execution))
    assert len(f"{ELIGIBLE}{eligible_scope(execution)}{execution.execution_id}".encode()) <= INDEXED_BYTES_MAX


def test_names_of_a_worker_that_are_too_long_together_are_refused():
    names = {"namespace": LONGEST, "worker_id": "w", "lanes": ("a",)}
    check(RegisterWorkerArgs(worker_instance_id=GIVEN["worker_instance_id"], **names))
    with pytest.raises(errors.InvalidInput, match="2400 bytes"):
        check(RegisterWorkerArgs(worker_instance_id=LONGEST, **names))


def longest(kind, name=""):
    """A value of this type with names as long as they may be."""
    if name in GIVEN:
        return GIVEN[name]
    match kind:
        case msgspec.inspect.StrType():
            return GIVEN["execution_id"].rpartition(":")[2] if name.endswith("_id") else LONGEST
        case msgspec.inspect.StructType():
            return kind.cls(**{field.name: longest(field.type, field.name) for field in kind.fields})
        case msgspec.inspect.UnionType():
            return longest(kind.types[0], name)
        case msgspec.inspect.VarTupleType():
            return (longest(kind.item_type),)
        case msgspec.inspect.DictType():
            return {}
        case msgspec.inspect.EnumType():
            return next(iter(kind.cls))
        case msgspec.inspect.BytesType():
            return b""
        case msgspec.inspect.BoolType():
            return False
        case msgspec.inspect.NoneType():
            return None
    return 1
