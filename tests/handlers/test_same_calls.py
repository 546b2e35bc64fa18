"""Equal arguments under one idempotency key are one submission, however they are encoded."""

import itertools

import apsw
import pytest

from flowfabric import Debounce, FlowFabric
from flowfabric.codec import Encrypt, Offload
from flowfabric.core.payloads.call_digests import ArgumentNames, call_digests, is_same_call
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.core.records import KeyReservation, key_for
from flowfabric.core.rules.submissions import key_reservation_identity
from flowfabric.engine.operations.lists import load_records
from flowfabric.errors import IdempotencyConflict, LaneClosed
from tests.app.clients import stranger
from tests.support.simulations import also_served, on

NAMES = ArgumentNames(["a", "b"], {"A": "a"})


async def ship(item: str, count: int, options: dict | None = None) -> None: ...


def submitters(ff, handler):
    by_name, options = stranger(ff), {"x": 1, "y": 2}
    return [
        lambda key: ff.submit(handler.bind("lamp", 2, options), idempotency_key=key),
        lambda key: ff.submit(handler, {"options": options, "item": "lamp", "count": 2}, idempotency_key=key),
        lambda key: by_name(
            "ship", {"count": 2, "options": {"y": 2, "x": 1}, "item": "lamp"}, idempotency_key=key
        ),
        lambda key: by_name("ship", ["lamp", 2, options], idempotency_key=key),
    ]


@pytest.mark.slow
@also_served
@pytest.mark.parametrize("options", [{"lane": "post", "retries": 1}, {"lock": "a", "overlap": Debounce(5)}])
async def test_a_call_is_one_submission_whichever_form_comes_first(ff, simulating, options):
    handler = ff.handler(**options)(ship)
    async with simulating(ff):
        for number, (one, other) in enumerate(itertools.permutations(submitters(ff, handler), 2)):
            first, again = await one(f"key {number}"), await other(f"key {number}")
            assert (again.execution_id, again.duplicate) == (first.execution_id, True)
        for call, more in (
            (handler.bind("lamp", 2), {}),
            (handler.bind("lamp", 2, {"y": 2, "x": 1}), {"priority": 1}),
        ):
            with pytest.raises(IdempotencyConflict):
                await ff.submit(call, idempotency_key="key 0", **more)


async def test_an_object_for_one_parameter_is_not_a_call_with_its_members(ff, simulating):
    @ff.handler
    async def scale(a: dict | int, b: int = 5) -> None: ...

    async with simulating(ff):
        await ff.submit(scale.bind(1, 2), idempotency_key="key")
        for submit in (ff.submit, stranger(ff)):
            with pytest.raises(IdempotencyConflict):
                await submit("scale", {"a": 1, "b": 2}, idempotency_key="key")


@also_served
async def test_a_flow_is_one_submission_whichever_form_its_members_have(ff, simulating):
    handler = ff.handler(lane="post")(ship)

    def flow_of(*member):
        flow = ff.flow("orders")
        flow.add(*member)
        return flow

    async with simulating(ff):
        first = await ff.submit_flow(flow_of(handler.bind("lamp", 2)), idempotency_key="key")
        del ff.handlers["ship"]
        for value in (["lamp", 2], {"item": "lamp", "count": 2}):
            again = await ff.submit_flow(flow_of("ship", value), idempotency_key="key")
            assert again.flow_id == first.flow_id
        with pytest.raises(IdempotencyConflict):
            await ff.submit_flow(flow_of("ship", ["lamp", 3]), idempotency_key="key")


@on("memory", "http")
@pytest.mark.parametrize("is_encrypted", [True, False])
async def test_a_call_is_one_submission_under_codecs(simulating, tmp_path, is_encrypted):
    ff = FlowFabric(codec=Encrypt({"k": bytes(32)}) if is_encrypted else Offload(str(tmp_path), above=0))
    handler = ff.handler(ship)
    async with simulating(ff):
        bound, _, *by_name = submitters(ff, handler)
        for number, (one, other) in enumerate(
            pair for form in by_name for pair in ((bound, form), (form, bound))
        ):
            assert (await one(f"key {number}")).execution_id == (await other(f"key {number}")).execution_id
        with pytest.raises(IdempotencyConflict):
            await ff.submit(handler.bind("lamp", 3), idempotency_key="key 0")
        flows = [ff.flow("orders"), ff.flow("orders")]
        flows[0].add(handler.bind("lamp", 2))
        flows[1].add("ship", {"item": "lamp", "count": 2})
        first = await ff.submit_flow(flows[0], idempotency_key="key")
        del ff.handlers["ship"]
        assert (await ff.submit_flow(flows[1], idempotency_key="key")).flow_id == first.flow_id


async def test_the_digest_of_encrypted_arguments_is_keyed(simulating):
    ff = FlowFabric(codec=Encrypt({"k": bytes(32)}))
    async with simulating(ff) as sim:
        await ff.submit("pin", 1234, idempotency_key="key")
        identity = key_reservation_identity(ff.namespace, "key")
        [reservation] = await load_records(sim.engine.store, [key_for(KeyReservation, identity)])
    assert reservation.call_digests not in ((), call_digests(b"1234", "json", None))


async def test_a_call_is_one_submission_in_a_transaction_before_any_worker_has_started(tmp_path):
    ff = FlowFabric(f"sqlite:///{tmp_path}/work.db")
    handler = ff.handler(ship)
    async with ff:
        [first] = await ff.submit_many(handler, [handler.bind("lamp", 2)], idempotency_key="key")
        del ff.handlers["ship"]
        connection = apsw.Connection(str(tmp_path / "work.db"))
        connection.set_busy_timeout(5_000)
        connection.execute("BEGIN IMMEDIATE")
        for value in (["lamp", 2], {"item": "lamp", "count": 2}):
            again = ff.within(connection).submit("ship", value, idempotency_key="key/0")
            assert again.execution_id == first.execution_id
        connection.close()


def test_different_arguments_never_have_one_digest():
    values = [
        b"1",
        b"1.0",
        b"1.00",
        b"true",
        b'"1"',
        b"null",
        b"[1]",
        b"[]",
        b"{}",
        b"NaN",
        b'"NaN"',
        b"0",
        b"-0",
    ]
    inputs = [b'{"a":%b}' % value for value in values]
    inputs += [b"{}", b'{"b":1}', b'{"a":1,"b":null}', b'{"a":1,"a":1}', b'{"a":1,"A":1}', b"[1,2]", b"[2,1]"]
    for first, second in itertools.combinations(inputs, 2):
        assert not is_same_call(call_digests(first, "json", NAMES), call_digests(second, "json", NAMES))


@pytest.mark.parametrize(
    "data", [b' { "b" : 2,\n"a":"\\u00e9" }', '["é", 2]'.encode(), '{"A":"é","b":2}'.encode()]
)
def test_the_spelling_of_json_does_not_count(data):
    assert call_digests(data, "json", NAMES) == call_digests('{"a":"é","b":2}'.encode(), ARGUMENTS, NAMES)


def test_reordered_parameters_do_not_make_other_arguments_equal():
    before = call_digests(b'{"a":1,"b":2}', ARGUMENTS, NAMES)
    after = call_digests(b'{"a":2,"b":1}', ARGUMENTS, ArgumentNames(["b", "a"], {}))
    assert not is_same_call(before, after)


@also_served
async def test_a_submission_that_its_lane_refuses_leaves_its_key_free(ff, simulating):
    call = ff.handler(ship).bind("lamp", 2)
    async with simulating(ff):
        await ff.disable_lane("post")
        with pytest.raises(LaneClosed):
            await ff.submit(call, lane="post", idempotency_key="key")
        assert not (await ff.submit(call, idempotency_key="key")).duplicate
        await ff.disable_lane("default")
        assert (await ff.submit(call, idempotency_key="key")).duplicate


@pytest.mark.slow
@on("memory", "http")
@pytest.mark.parametrize("value", [7, b"raw"])
async def test_a_key_finds_its_run_after_the_handlers_options_have_changed(ff, simulating, value):
    async def pay(order: int | bytes) -> None: ...

    async with simulating(ff):
        first = await ff.submit(ff.handler(timeout=30)(pay), value, idempotency_key="key")
        for options in ({"timeout": 60}, {"lane": "slow"}, {"priority": 5}, {"deadline": 60}, {}):
            del ff.handlers["pay"]
            ff.handler(**options)(pay)
            for submit in (ff.submit, stranger(ff)):
                assert (await submit("pay", value, idempotency_key="key")).execution_id == first.execution_id
        for options in ({"lane": "slow"}, {"priority": 5}, {"tags": {"a": "b"}}):
            with pytest.raises(IdempotencyConflict):
                await ff.submit("pay", value, idempotency_key="key", **options)


@pytest.mark.parametrize("codec", [None, Encrypt({"k": bytes(32)})])
async def test_equal_sets_are_one_submission_in_any_order_but_lists_are_not(simulating, codec):
    ff = FlowFabric(codec=codec)

    @ff.handler
    async def notify(groups: dict[str, set[int]], order: list[int] | None = None) -> None: ...

    one, other = {"a": set(range(0, 24, 8))}, {"a": set(range(16, -8, -8))}
    assert list(one["a"]) != list(other["a"])
    async with simulating(ff):
        await ff.submit(notify, one, idempotency_key="plain")
        assert (await ff.submit(notify, other, idempotency_key="plain")).duplicate
        await ff.submit(notify.bind(one, [1, 2]), idempotency_key="bound")
        assert (await ff.submit(notify.bind(other, [1, 2]), idempotency_key="bound")).duplicate
        for call in (notify.bind(one, [2, 1]), notify.bind({"a": {0, 8}}, [1, 2])):
            with pytest.raises(IdempotencyConflict):
                await ff.submit(call, idempotency_key="bound")


@also_served
@pytest.mark.parametrize("changed", [{"priority": 5}, {"lane": "other"}, {"timeout": 60}, {"deadline": 600}])
async def test_a_flow_key_finds_its_flow_after_the_handlers_options_have_changed(ff, sim, changed):
    def submit(handler, count=2, **options):
        flow = ff.flow("order")
        flow.add(handler.bind("lamp", count), **options)
        return ff.submit_flow(flow, idempotency_key="order 1")

    await submit(ff.handler(ship))
    deployed = FlowFabric().handler(ship, **changed)
    assert (await submit(deployed)).duplicate
    for other in ({"count": 3}, {"priority": 7}, {"lane": "third"}):
        with pytest.raises(IdempotencyConflict):
            await submit(deployed, **other)


@also_served
async def test_a_replay_leaves_its_key_to_the_run_that_has_it(ff, sim):
    call, options = ff.handler(ship).bind("lamp", 2), {"idempotency_key": "a", "key_window": 0}
    first = await ff.submit(call, **options)
    await first.result()
    await sim.advance(60)
    second = await ff.submit(call, delay=60, **options)
    await first.replay()
    await first.result()
    assert (await first.view()).generation == 1
    assert (await ff.submit(call, **options)).execution_id == second.execution_id
