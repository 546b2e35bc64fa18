"""Walking over the scopes of the eligible index reaches all that a worker serves, and little else."""

from hypothesis import given
from hypothesis import strategies as st

from flowfabric.core.indexes import index_scope
from flowfabric.core.records import VERSION_MARK, handler_for
from flowfabric.engine.claims.queue_names import QueueMatcher

NAMESPACES = ["a", "a!", "ab", "b"]
LANES = ["x", "x ", "x!", "y", "~"]
CAPABILITIES = ["!", "cpu", "cpu+", "cpu-2", "gpu", "\u00e9"]
KINDS = ["mail", "mail ", " mail", "mail all", "cpu", "zip"]

capabilities = st.sets(st.sampled_from(CAPABILITIES))
kinds = st.sets(st.sampled_from(KINDS))
scopes = st.sets(
    st.tuples(
        st.sampled_from(NAMESPACES),
        st.sampled_from(LANES),
        st.none() | st.sampled_from(KINDS),
        capabilities.map(sorted).map(tuple),
    )
)


def spelled(namespace, lane, required, kind=None):
    return index_scope(namespace, lane, *(() if kind is None else (handler_for(kind),)), *required, "")


def walk(existing, reach, limit):
    """The scopes that are found, and how many reads that took."""
    ordered = sorted(scope for scope in existing if scope.startswith(reach.prefix))
    found, place, reads = [], reach.start, 0
    while True:
        page = [scope for scope in ordered if place is None or scope > place][:limit]
        reads += 1
        found += [scope for scope in page if reach.serves(scope)]
        place = reach.skip_after(page[-1]) if len(page) == limit else None
        if place is None:
            return found, reads


@given(
    existing=scopes,
    namespace=st.none() | st.sampled_from(NAMESPACES),
    lanes=st.sets(st.sampled_from(LANES), min_size=1),
    offered=capabilities,
    handled=kinds,
    limit=st.integers(1, 3),
)
def test_a_walk_finds_every_scope_within_reach_once_and_in_order(existing, namespace, lanes, limit, **offers):
    """A worker that names no kinds takes all of them; work of no named kind is for everybody."""
    offered, handled = offers["offered"], offers["handled"]
    all_scopes = [spelled(one, lane, required, kind) for one, lane, kind, required in existing]
    expected = [
        scope
        for scope, (one, lane, kind, required) in zip(all_scopes, existing, strict=True)
        if namespace in (None, one) and lane in lanes and set(required) <= offered
        if kind is None or not handled or kind in handled
    ]
    found, _ = walk(all_scopes, QueueMatcher(namespace, lanes, offered, handled), limit)
    assert found == sorted(expected)


@given(
    existing=st.sets(
        st.tuples(st.sampled_from(KINDS), st.sampled_from([None, 0, 2, 3, 20]), st.sampled_from(CAPABILITIES))
    ),
    versions=st.dictionaries(st.sampled_from(KINDS), st.sampled_from([1, 2, 10]), min_size=1),
)
def test_a_walk_finds_the_scopes_of_the_workers_version_and_of_earlier_ones(existing, versions):
    served = {
        spelled("a", "x", [needs], kind if version is None else f"{kind}{VERSION_MARK}{version}"): (
            needs == "cpu" and (version or 1) <= versions.get(kind, 0)
        )
        for kind, version, needs in existing
    }
    found, _ = walk(served, QueueMatcher("a", ["x"], ["cpu"], versions, versions), 1)
    assert found == sorted(filter(served.get, served))


def test_ten_thousand_kinds_of_others_cost_one_read_more():
    others = [spelled("a", "x", (), f"kind-{number:05}") for number in range(10_000)]
    own = spelled("a", "x", (), "mail")
    found, reads = walk([*others, own], QueueMatcher("a", ["x"], [], ["mail"]), 32)
    assert (found, reads) == ([own], 2)


def test_ten_thousand_scopes_that_need_other_capabilities_cost_one_more_read():
    others = [spelled("a", "x", (f"can-{number:05}",)) for number in range(10_000)]
    own = spelled("a", "x", ("gpu",))
    found, reads = walk([*others, own], QueueMatcher("a", ["x"], ["gpu"]), 32)
    assert (found, reads) == ([own], 2)


def test_ten_thousand_scopes_that_need_more_than_is_offered_cost_one_read_more():
    others = [spelled("a", "x", ("cpu", f"can-{number:05}")) for number in range(10_000)]
    found, reads = walk(others, QueueMatcher("a", ["x"], ["cpu", "gpu"]), 32)
    assert (found, reads) == ([], 2)


def test_ten_thousand_other_lanes_cost_one_read_for_each_lane_that_is_served():
    others = [spelled("a", f"lane-{number:05}", ()) for number in range(10_000) if number != 5_000]
    own = [spelled("a", lane, ()) for lane in ("early", "lane-05000", "zero")]
    found, reads = walk([*others, *own], QueueMatcher("a", ["early", "lane-05000", "zero"], []), 32)
    assert found == own
    assert reads == 3
