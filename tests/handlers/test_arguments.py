"""Handlers with ordinary signatures, and calls of them from ``Handler.bind``."""

import functools
import json
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated
from zoneinfo import ZoneInfo

import apsw
import pydantic
import pytest

from flowfabric import Depends, Every, FlowFabric, SyncTask, Task, sync
from flowfabric.codec import Unencodable
from flowfabric.contracts import ClaimBatchArgs, ExplainExecutionArgs, ReadNextClaimArgs
from flowfabric.errors import IdempotencyConflict, InvalidInput
from flowfabric.testing import crash_at_each_step, simulate
from tests.app.clients import stranger
from tests.support.simulations import also_served


@dataclass
class Paid:
    cents: int


@dataclass
class Refunded(Paid):
    pass


class Patch(pydantic.BaseModel):
    name: str = ""
    age: int = 0


async def send(task: Task, to: str, file: Path, *, priority: str = "normal") -> str:
    return f"{to} {file.suffix} {priority}"


async def add(a: int, b: int) -> int:
    return a + b


async def scale(a: dict, b: int = 5) -> list:
    return [a, b]


async def stored(ff, run):
    context = await ff.engine.execute(ReadNextClaimArgs(execution_id=run.execution_id))
    return context.input_payload, context.payload_encoding


async def explained(ff, run):
    return (await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence


@also_served
async def test_a_bound_call_stands_wherever_a_handler_and_its_input_do(ff, simulating):
    sender = ff.handler(send)
    call = sender.bind("ada", Path("a.pdf"), priority="low")

    @ff.handler
    async def campaign(task: Task, people: list[str], file: Path) -> list[str]:
        calls = [sender.bind(to, file) for to in people]
        later = await task.submit(call, detach=True)
        other = await ff.submit(call)
        first = await task.call(calls[0], priority=3)
        return [first, *await task.map(sender, calls), await later.result(), await other.result()]

    async with simulating(ff) as sim:
        assert await (await ff.submit(call, priority=9)).result() == "ada .pdf low"
        for kind in (sender, "send"):
            runs = await ff.submit_many(kind, [call, sender.bind(file=Path("b.txt"), to="bo")])
            assert [await run.result() for run in runs] == ["ada .pdf low", "bo .txt normal"]
        assert await (await ff.submit(campaign.bind(["cy", "di"], Path("c.md")))).result() == [
            *("cy .md normal", "cy .md normal", "di .md normal"),
            *("ada .pdf low", "ada .pdf low"),
        ]
        flow = ff.flow("mail")
        member = flow.add(call)
        assert member.name == "send"
        assert await (await ff.submit_flow(flow)).member(member).result() == "ada .pdf low"
        schedule = await ff.create_schedule("hourly", Every(3_600), call)
        await sim.advance(3_601)
        assert await (await schedule.view()).last_run.result() == "ada .pdf low"


def test_the_sync_api_takes_bound_calls():
    ff = sync.FlowFabric("memory://")
    adder = ff.handler(add)

    @ff.handler
    def total(task: SyncTask, first: int, *, more: list[int]) -> list[int]:
        sums = task.map(adder, [adder.bind(first, number) for number in more])
        return [*sums, task.call(adder.bind(1, 1)), task.submit(adder.bind(2, 2)).result()]

    with simulate(ff):
        assert ff.submit(total.bind(10, more=[1, 2])).result() == [11, 12, 2, 4]
        assert [run.result() for run in ff.submit_many(adder, [adder.bind(3, 4)])] == [7]


@pytest.mark.slow
async def test_a_transaction_takes_a_bound_call(tmp_path):
    ff = FlowFabric(f"sqlite:///{tmp_path}/work.db")
    adder = ff.handler(add)
    async with ff:
        connection = apsw.Connection(str(tmp_path / "work.db"))
        connection.set_busy_timeout(5_000)
        connection.execute("BEGIN IMMEDIATE")
        run = ff.within(connection).submit(adder.bind(1, b=2))
        connection.execute("COMMIT")
        connection.close()
        async with ff.worker():
            assert await run.result(timeout=30) == 3


@pytest.mark.slow
async def test_forks_and_crash_tests_take_a_bound_call(ff):
    @ff.handler
    async def join(task: Task, left: str, right: str) -> str:
        return await task.step("left", str, left) + await task.step("right", str, right)

    assert {crash.result async for crash in crash_at_each_step(ff, join.bind("a", "b"))} == {"ab"}
    async with simulate(ff):
        run = await ff.submit(join.bind("a", "b"))
        await run.result()
        assert await (await run.fork("right", input=join.bind("a", "c"))).result() == "ac"


async def test_arguments_are_stored_by_name_without_those_that_were_omitted(ff, sim):
    run = await ff.submit(ff.handler(send).bind("ada", Path("a.pdf")))
    assert await stored(ff, run) == (b'{"file":"a.pdf","to":"ada"}', "json+arguments")


async def test_a_first_argument_alone_is_stored_as_a_plain_input(ff, sim):
    scaler = ff.handler(scale)
    plain = await ff.submit(scaler, {"b": 1}, idempotency_key="k")
    for call in (scaler.bind({"b": 1}), scaler.bind(a={"b": 1})):
        run = await ff.submit(call, idempotency_key="k")
        assert (run.execution_id, run.duplicate) == (plain.execution_id, True)
    assert await stored(ff, plain) == (b'{"b":1}', "json")


async def test_none_is_an_argument_and_not_a_request_for_the_default(ff, sim):
    @ff.handler
    async def pick(size: int | None = 5) -> int | None:
        return size

    assert await (await ff.submit(pick.bind(None))).result() is None
    assert await (await ff.submit(pick.bind())).result() == 5
    assert await (await ff.submit(pick, None)).result() == 5


async def test_a_plain_input_fills_the_first_parameter_if_the_others_are_optional(ff, sim):
    run = await ff.submit(ff.handler(scale), {"a": {}, "b": 7})
    assert await run.result() == [{"a": {}, "b": 7}, 5]


@dataclass
class Terms:
    a: int
    b: int


@pytest.mark.central
@pytest.mark.parametrize("value", [{"b": 2, "a": 1}, [1, 2], (1, 2), Terms(1, 2)])
async def test_a_plain_input_lists_the_arguments_of_any_other_signature(ff, simulating, value):
    ff.handler(add)
    async with simulating(ff):
        run = await ff.submit("add", value, idempotency_key="k")
        assert await run.result() == 3
        again = await stranger(ff)("add", value, idempotency_key="k")
        assert again.execution_id == run.execution_id


async def test_a_plain_input_fills_keyword_only_parameters(ff, sim):
    @ff.handler
    async def purge(*, dry_run: bool = False) -> bool:
        return dry_run

    assert await (await ff.submit(purge, {"dry_run": True})).result() is True
    assert await (await ff.submit(purge)).result() is False


MISFITS = [
    ({"a": 1}, "'b' is missing"),
    (None, "'a', 'b' are missing|got null"),
    ({"a": 1, "b": 2, "c": 3}, r"'c' is unknown; its parameters are a, b|\$.c: unknown"),
    ({"a": 1, "b": "two"}, r"argument 'b'|\$.b: expected int"),
    ([1, 2, 3], r"at most 2 positional arguments \(a, b\), got 3|expected 2 items"),
    (5, "bind|expected an object|got int"),
    (b"\x00", "bind|raw bytes"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("value", "words"), MISFITS)
async def test_a_plain_input_that_does_not_fit_is_refused_or_held_back(ff, simulating, value, words):
    async with simulating(ff) as sim:
        early = await ff.submit("add", value, delay=1)
        adder = ff.handler(add)
        with pytest.raises(InvalidInput, match=words):
            await ff.submit(adder, value)
        await sim.advance(2)
        assert await ff.runs().count() == 1
        assert "does not fit" in await explained(ff, early)


@pytest.mark.parametrize(("value", "words"), MISFITS[:-1])
async def test_the_published_declaration_refuses_arguments_that_do_not_fit(ff, simulating, value, words):
    ff.handler(add)
    async with simulating(ff):
        with pytest.raises(InvalidInput, match=words):
            await stranger(ff)("add", value)
        assert await ff.runs().count() == 0


async def test_the_declaration_describes_each_parameter(ff, simulating):
    @ff.handler
    async def book(payment: Paid, patch: Patch, *, note: str = "", **extras: int) -> None: ...

    async with simulating(ff):
        [declared] = await ff.declarations("book")
        schema = declared.input_schema
        assert list(schema["properties"]) == ["payment", "patch", "note"]
        assert (schema["required"], schema["additionalProperties"]) == (
            ["payment", "patch"],
            {"type": "integer"},
        )
        await (await stranger(ff)("book", {"payment": {"cents": 1}, "patch": {"age": "7"}, "x": 1})).result()
        with pytest.raises(InvalidInput, match=r"\$\[0\]: 'cents' is missing"):
            await stranger(ff)("book", [{}, {}])


@pytest.mark.central
@pytest.mark.parametrize(
    ("args", "kwargs", "words"),
    [
        ((1,), {}, "argument 'b' is missing"),
        ((1, 2), {"c": 3}, "argument 'c' is unknown"),
        ((1, 2), {"a": 3}, "argument 'a' is given twice"),
        ((1, "two"), {}, "argument 'b': not a valid int"),
        ((1, 2, 3), {}, "at most 2 positional arguments"),
    ],
)
def test_bind_refuses_a_wrong_argument_by_name(ff, args, kwargs, words):
    with pytest.raises(InvalidInput, match=words):
        ff.handler(add).bind(*args, **kwargs)


async def test_a_wrong_argument_in_a_handler_is_refused_before_the_child_is_submitted(ff, sim):
    adder = ff.handler(add)

    @ff.handler
    async def parent(task: Task) -> str:
        try:
            return await task.call(adder.bind(1, "two"))
        except InvalidInput as error:
            await task.sleep(1)
            return error.rule

    assert "argument 'b'" in await (await ff.submit(parent)).result()
    assert await ff.runs(kind="add").count() == 0


async def test_a_call_in_the_wrong_place_is_refused(ff, sim):
    adder, scaler = ff.handler(add), ff.handler(scale)
    with pytest.raises(TypeError, match="already has its arguments"):
        await ff.submit(adder.bind(1, 2), 3)
    with pytest.raises(TypeError, match="the calls as the items"):
        await ff.submit_many(adder.bind(1, 2), [None])
    for kind in (scaler, "unknown"):
        with pytest.raises(InvalidInput, match="a call of the handler"):
            await ff.submit_many(kind, [adder.bind(1, 2)])
    assert await ff.runs().count() == 0
    assert repr(adder.bind(123, 456)) == "<BoundCall add(a, b)>"


@also_served
async def test_equal_calls_are_one_run_under_one_idempotency_key(ff, sim):
    adder = ff.handler(add)
    first = await ff.submit(adder.bind(1, b=2), idempotency_key="k")
    second = await ff.submit(adder.bind(b=2, a=1), idempotency_key="k")
    assert (second.execution_id, second.duplicate) == (first.execution_id, True)
    with pytest.raises(IdempotencyConflict):
        await ff.submit(adder.bind(2, 1), idempotency_key="k")


async def with_default(a: int, b: int, c: int = 100) -> int:
    return a + b + c


async def renamed(a: int, summand: int = 0) -> int:
    return a + summand


async def without_parameters() -> int:
    return 0


@pytest.mark.parametrize(
    ("function", "result"), [(with_default, 103), (renamed, None), (without_parameters, None)]
)
async def test_waiting_work_runs_after_an_added_default_and_is_held_back_after_a_rename(
    ff, sim, function, result
):
    run = await ff.submit(FlowFabric("memory://").handler(add).bind(1, 2), delay=1)
    ff.handler(name="add")(function)
    await sim.advance(2)
    if result is None:
        assert "is unknown" in await explained(ff, run)
    else:
        assert await run.result() == result


async def test_a_validator_that_depends_on_the_time_cannot_stop_a_re_run(ff, sim):
    is_open = True

    class Ticket(pydantic.BaseModel):
        @pydantic.model_validator(mode="after")
        def require_open(self):
            assert is_open
            return self

    ticket = Ticket()

    @ff.handler
    async def admit(task: Task, ticket: Ticket, seat: int) -> int:
        await task.sleep(10)
        return seat if isinstance(ticket, Ticket) else 0

    @ff.handler
    async def parent(task: Task) -> int:
        return await task.call(admit.bind(ticket, 7))

    run = await ff.submit(parent)
    await sim.advance(1)
    is_open = False
    assert await run.result() == 7


@pytest.mark.slow
async def test_no_input_sets_the_task_a_dependency_or_a_keyword_of_a_partial(ff, sim):
    async def pay(task: Task, a: int, db: Annotated[str, Depends(lambda: "real")], b: int, *, mode, **rest):
        return [a, db, b, mode, rest]

    payer = ff.handler(name="pay")(functools.partial(pay, mode="live"))
    assert await (await ff.submit(payer.bind(1, 2, c=3))).result() == [1, "real", 2, "live", {"c": 3}]
    for name in ("db", "task", "mode"):
        with pytest.raises(InvalidInput, match=f"argument '{name}' is unknown"):
            payer.bind(1, 2, **{name: "fake"})
        run = await stranger(ff)("pay", {"a": 1, "b": 2, name: "fake"})
        await sim.advance(1)
        assert f"argument '{name}' is unknown" in await explained(ff, run)


async def test_other_names_go_to_kwargs_with_its_type_and_args_is_refused(ff, sim):
    @ff.handler
    async def attach(title: str = "", /, size: int = 1, *more: int, **files: Path) -> list:
        return [title, size, {name: file.suffix for name, file in files.items()}]

    run = await ff.submit(attach.bind(self=Path("a.md"), more=Path("b.py")))
    assert await run.result() == ["", 1, {"more": ".py", "self": ".md"}]
    assert await (await ff.submit(attach.bind(size=2))).result() == ["", 2, {}]
    with pytest.raises(InvalidInput, match=r"\*args cannot be filled"):
        attach.bind("title", 1, 2)


ZONED = datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/Paris"))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Path, Path("a/b.txt")),
        (deque[int], deque([1, 2])),
        (Iterable[int], [1, 2]),
        (bytes, b"\xff\x00"),
        (bytes | None, b"text"),
        (Paid, Refunded(5)),
        (Patch, Patch(age=3)),
        (datetime, ZONED),
        (dict[str, list[datetime]], {"at": [ZONED.astimezone(UTC), ZONED]}),
        (tuple[timedelta, set[int]], (timedelta(days=1), {1})),
        (float, float("inf")),
        (dict[tuple[int, int], str], {(1, 2): "x"}),
    ],
)
@pytest.mark.parametrize("form", ["bound", "listed"])
async def test_each_argument_arrives_as_a_single_input_would(ff, sim, kind, value, form):
    received = []

    async def take(before, value, zone):
        received.append((value, zone))

    take.__annotations__ = {"value": kind, "zone": datetime}
    taker = ff.handler(take)
    arguments = [{"x": [1]}, value, ZONED]
    await (
        await (ff.submit(taker.bind(*arguments)) if form == "bound" else ff.submit(taker, arguments))
    ).result()
    assert repr(received) == repr([(value, ZONED)])
    if kind is Patch:
        assert received[0][0].model_fields_set == {"age"}


async def test_an_iterator_is_read_once_for_an_iterable(ff, sim):
    @ff.handler
    async def total(numbers: Iterable[int], start: int = 0) -> int:
        return sum(numbers, start)

    call = total.bind((number for number in (1, 2)), 10)
    assert [await (await ff.submit(call)).result() for _ in range(2)] == [13, 13]
    assert await (await ff.submit(total, iter([4, 5]))).result() == 9


def test_an_argument_that_would_not_arrive_intact_is_refused_by_name(ff):
    @ff.handler
    async def take(a, b: str | bytes): ...

    with pytest.raises(Unencodable, match="argument 'b': bytes would come back as text"):
        take.bind(1, b"raw")
    with pytest.raises(Unencodable, match="argument 'a'"):
        take.bind(object(), 1)


@pytest.mark.central
@pytest.mark.slow
async def test_an_optional_parameter_that_no_input_fills_may_have_any_annotation(ff, simulating):
    @ff.handler
    async def fetch(a: int, b: int, client: Undefined = None) -> int:  # noqa: F821
        return a + b

    async with simulating(ff):
        assert await (await ff.submit(fetch.bind(1, 2))).result() == 3
    with pytest.raises(InvalidInput, match=r"argument 'client'.*cannot be resolved"):
        fetch.bind(1, 2, client=3)


async def order(cart: str, item: str, count: int = 1, *, shop: str = "main") -> None: ...


@pytest.mark.central
@pytest.mark.parametrize(
    ("function", "key"),
    [
        (lambda first: first, "7"),
        (str, "7"),
        (lambda cart, item="other": f"{cart} {item}", "7 other"),
        (lambda cart, item: f"{cart} {item}", "7 lamp"),
        (lambda item, cart: f"{cart} {item}", "7 lamp"),
        (lambda a, b, c: f"{a} {b} {c}", "7 lamp 1"),
        (lambda *, shop: shop, "main"),
        (lambda cart, item, count, shop: f"{count} {shop}", "1 main"),
        (lambda *args, **kwargs: json.dumps([args, kwargs]), '[["7", "lamp", 1], {"shop": "main"}]'),
        (lambda: 5, "5"),
    ],
)
def test_a_key_function_gets_the_same_arguments_with_defaults(ff, function, key):
    handler = ff.handler(quota="shops", quota_key=function)(order)
    assert handler.quota_key_of(*handler.bind("7", "lamp").encoded()) == key


@pytest.mark.central
@pytest.mark.parametrize(
    ("function", "words"),
    [
        (lambda item: item, r"lambda \*, item"),
        (lambda a, b, c, d: a, "cannot be called with the handler's arguments"),
        (lambda *, tenant: tenant, "cart, item, count, shop"),
    ],
)
def test_a_key_function_that_cannot_get_its_arguments_is_refused_at_the_decorator(ff, function, words):
    with pytest.raises(TypeError, match=words):
        ff.handler(quota="shops", quota_key=function)(order)


async def test_a_worker_that_does_not_know_the_encoding_claims_only_the_other_work(ff):
    scaler = ff.handler(scale)
    claim = functools.partial(
        ClaimBatchArgs, lanes=("default",), worker_id="w", worker_instance_id="i", lease_ttl_ms=5_000, limit=5
    )
    async with ff:
        bound, plain = await ff.submit(scaler.bind({}, 1), priority=1), await ff.submit(scaler, {})
        for encodings, run in ((frozenset(), plain), (frozenset({"json+arguments"}), bound)):
            claimed = await ff.engine.execute(claim(encodings=encodings), namespace=ff.namespace)
            assert [one.execution_id for one in claimed.claims] == [run.execution_id]


async def test_bind_in_a_handler_takes_its_arguments_as_they_are_at_the_call(ff, sim):
    @ff.handler
    async def fetch(query: dict[str, int]) -> int:
        return query["page"]

    @ff.handler
    async def crawl(task: Task) -> list[int]:
        query, calls = {}, []
        for page in (1, 2, 3):
            query["page"] = page
            calls.append(fetch.bind(query))
        return await task.map(fetch, calls)

    assert await (await ff.submit(crawl)).result() == [1, 2, 3]
