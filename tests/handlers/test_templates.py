"""Templates of locks and quota keys: every submitter gets the same name, when its run is accepted."""

import enum
import json
from contextlib import nullcontext
from dataclasses import dataclass, field
from decimal import Decimal
from typing import NamedTuple, TypedDict
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from flowfabric import Every, Failure, Fatal, FlowFabric, RunFailed, Task, Template
from flowfabric.codec import Encrypt
from flowfabric.contracts import DeleteDeclarationsArgs, PublishDeclarationArgs
from flowfabric.core.records import Execution
from flowfabric.engine.operations.lists import load_one
from flowfabric.errors import InvalidInput
from flowfabric.worker.declarations import declaration_of
from tests.app.clients import stranger
from tests.support.editions import earlier_workers
from tests.support.simulations import everywhere

ACCOUNT = Template("account/{account}")
ID = UUID(int=0xABC)


class Region(enum.Enum):
    EUROPE = "eu"


@dataclass(frozen=True)
class Order:
    customer: int = 3
    region: Region = Region.EUROPE
    token: UUID = field(default_factory=uuid4)


class Model(pydantic.BaseModel):
    customer: int = pydantic.Field(3, alias="customerId")
    password: pydantic.SecretStr | None = None


class Event(pydantic.BaseModel):
    id: str = pydantic.Field(validation_alias="account_id")
    owner: int = pydantic.Field(0, validation_alias=pydantic.AliasPath("user", "id"))


class Swapped(pydantic.BaseModel):
    first: int = pydantic.Field(alias="second")
    second: int = pydantic.Field(alias="first")


class Upper(pydantic.BaseModel, alias_generator=str.upper):
    order: Order


class Renamed(msgspec.Struct, rename="upper", omit_defaults=True):
    customer: int = 3


class Pair(NamedTuple):
    item: str
    customer: int = 3


class Typed(TypedDict):
    customer: int


@attrs.define
class Nested:
    order: Order = Order(5)


async def book(task: Task, account: int | None, entry: str = "") -> None:
    await task.sleep(1)
    await task.set_state([*(await task.state(list) or []), entry])


def taking(ff, kind, text):
    async def handle(value: kind) -> None: ...

    return ff.handler(lock=Template(text))(handle)


async def publish(ff, handler, worker="worker"):
    await ff.engine.execute(
        PublishDeclarationArgs(
            namespace=ff.namespace, worker_instance_id=worker, declaration=declaration_of(handler)
        )
    )


async def keys_of(ff, run):
    execution = await load_one(ff.engine.store, Execution, run.execution_id)
    return execution.lock and execution.lock.name, execution.quota_key


@pytest.fixture(params=["plain", "encrypted"])
def app(request):
    return FlowFabric(
        "memory://", codec=Encrypt({"one": bytes(32)}) if request.param == "encrypted" else None
    )


@pytest.mark.parametrize(
    ("kind", "text", "value", "sent", "name"),
    [
        (int, "a/{value}", -7, -7, "a/-7"),
        (str, "{{{value}}}/{value}", "{value.x}", "{value.x}", "{{value.x}}/{value.x}"),
        (str, "{value}", "007", "007", "007"),
        (UUID, "{value}", ID, str(ID).upper(), str(ID)),
        (int | UUID, "{value}", ID, str(ID).upper(), str(ID)),
        (Event, "{value.id}", Event(account_id="a"), {"id": "event", "account_id": "a"}, "a"),
        (Order, "{value.region}/{value.customer}", Order(), {}, "eu/3"),
        (Order | None, "{value.customer}", Order(4), {"customer": 4}, "4"),
        (Model, "{value.customer}", Model(customerId=7), {"customerId": "07"}, "7"),
        (Renamed, "{value.customer}", Renamed(4), {"CUSTOMER": 4}, "4"),
        (Renamed, "{value.customer}", Renamed(), {}, "3"),
        (Pair, "{value.item}/{value.customer}", Pair("tea"), ["tea"], "tea/3"),
        (Typed, "{value.customer}", {"customer": 4}, {"value": {"customer": 4}}, "4"),
        (dict, "{value.a.b-c}", {"a": {"b-c": 1}}, {"a": {"b-c": 1}}, "1"),
        (Nested, "{value.order.customer}", Nested(), {}, "5"),
        (Nested, "{value.order.customer}", Nested(Order()), {"order": {}}, "3"),
    ],
)
async def test_python_and_json_give_the_same_name(app, *, kind, text, value, sent, name):
    handler = taking(app, kind, text)
    async with app:
        await publish(app, handler)
        for run in await app.submit(handler, value), await stranger(app)("handle", sent):
            assert await keys_of(app, run) == (name, "")


@pytest.mark.parametrize(
    ("sent", "name"),
    [
        ([1, "b"], "1/b/eu"),
        ({"second": "b", "first": 1}, "1/b/eu"),
        ({"first": 1, "second": "", "in": "us"}, "1//us"),
    ],
)
async def test_arguments_are_found_by_position_name_alias_and_default(app, sent, name):
    @app.handler(lock=Template("{first}/{second}/{region}"))
    async def handle(first: int, second: str, region: str = pydantic.Field("eu", alias="in")) -> None: ...

    async with app:
        await publish(app, handle)
        assert await keys_of(app, await stranger(app)("handle", sent)) == (name, "")


@pytest.mark.parametrize(
    "text", ["", "{", "}", "{}", "{a.}", "{a[0]}", "{a!r}", "{a:>3}", "{a.lower()}", "a\n", 3]
)
def test_a_template_has_only_plain_fields(text):
    with pytest.raises(InvalidInput, match="Template"):
        Template(text)


@pytest.mark.parametrize(
    ("kind", "text", "cause"),
    [
        (int, "{valeu}", "parameters: value"),
        (Order, "{value.costumer}", "customer, region"),
        (str, "{value.__class__}", "no stored field"),
        (list[Order], "{value.customer}", "no stored field"),
        (Model, "{value.password}", "secret"),
        (Decimal, "{value}", "several spellings"),
        (Swapped, "{value.first}", "another field"),
    ],
)
def test_a_field_that_no_input_can_fill_is_refused_at_registration(ff, kind, text, cause):
    with pytest.raises(TypeError, match=cause):
        taking(ff, kind, text)
    assert not ff.handlers


@pytest.mark.parametrize(
    "sent", [{}, *({"id": one} for one in (None, True, 1.5, [1], {}, "", "a\n", "x" * 257))]
)
async def test_an_input_that_gives_no_name_is_refused_and_leaves_its_key_free(app, sent):
    handler = taking(app, dict, "{value.id}")
    async with app:
        await publish(app, handler)
        for submit in app.submit, stranger(app):
            for key in None, "k":
                with pytest.raises(InvalidInput, match="the template"):
                    await submit("handle", sent, idempotency_key=key)
        assert not (await stranger(app)("handle", {"id": 1}, idempotency_key="k")).duplicate
        assert await keys_of(app, await stranger(app)("handle", sent, lock="own")) == ("own", "")


@pytest.mark.parametrize(
    ("kind", "text", "sent"),
    [
        (Order, "{value.token}", {}),
        (Event, "{value.owner}", {"account_id": "a", "user": {"id": 7}}),
        (Upper, "{value.order.customer}", {"ORDER": {"CUSTOMER": 7}}),
    ],
)
def test_no_default_is_used_that_the_handler_may_not_get(ff, kind, text, sent):
    with pytest.raises(InvalidInput, match="needs a text"):
        taking(ff, kind, text).lock_of(json.dumps(sent).encode(), "json")


async def test_a_scheduled_run_has_its_lock_without_a_worker(app):
    handler = app.handler(lock=ACCOUNT)(book)
    async with app:
        await publish(app, handler)
        schedule = await app.create_schedule("hourly", Every(3600), handler, 7)
        assert await keys_of(app, await schedule.trigger()) == ("account/7", "")


@everywhere
async def test_runs_by_name_keep_their_order_whatever_their_priority(ff, simulating):
    ff.handler(lock=ACCOUNT)(book)
    async with simulating(ff) as sim:
        await sim.advance(1)
        await ff.pause_lane("default")
        for priority, entry in enumerate("abcd"):
            run = await stranger(ff)("book", {"account": 7, "entry": entry}, priority=priority)
        await ff.resume_lane("default")
        await run.result()
        assert (await ff.state("account/7"), sim.warnings) == ([*"abcd"], [])


async def test_a_run_by_name_gets_its_overlap_policy_at_once(app):
    handler = app.handler(lock=ACCOUNT, overlap="skip")(book)
    async with app:
        await publish(app, handler)
        first = await app.submit(handler, 7)
        app.handlers.clear()
        runs = [await app.submit("book", 7), *await app.submit_many("book", [8, 7, 8])]
    assert [run.execution_id == first.execution_id for run in runs] == [True, False, True, False]
    assert runs[1].execution_id == runs[3].execution_id


async def test_a_key_finds_its_run_from_any_submitter_and_after_a_change_of_the_templates(app):
    handler = app.handler(lock=ACCOUNT, quota="bank", quota_key=Template("{account}"))(book)
    async with app:
        await app.create_quota("bank", max_concurrent=1)
        await publish(app, handler)
        first = await stranger(app)("book", 7, idempotency_key="k")
        assert await keys_of(app, first) == ("account/7", "7")
        assert (await app.submit(handler, 7, idempotency_key="k")).duplicate
        app.handlers.clear()
        changed = Template("new/{account}")
        await publish(app, app.handler(lock=changed, quota="bank", quota_key=changed)(book))
        assert (await stranger(app)("book", 7, idempotency_key="k")).duplicate
        assert await keys_of(app, await stranger(app)("book", 7)) == ("new/7", "new/7")
        assert await keys_of(app, await stranger(app)("book", 7, quota_key="own")) == ("new/7", "own")


async def test_an_input_for_the_older_of_two_versions_fills_that_versions_template(app):
    async def old(account: int, entry: str) -> None: ...

    async def new(number: int, entry: str) -> None: ...

    async with app:
        for version, function, lock in (1, old, ACCOUNT), (2, new, Template("account/{number}")):
            await publish(app, app.handler(name="book", version=version, lock=lock)(function), f"w{version}")
            app.handlers.clear()
        for name in "account", "number":
            assert await keys_of(app, await app.submit("book", {name: 7, "entry": ""})) == ("account/7", "")


async def test_children_and_flow_members_by_name_have_their_lock_without_a_worker(app, simulating):
    @app.handler
    async def parent(task: Task) -> str:
        return (await task.submit("book", 1, detach=True)).execution_id

    async with simulating(app):
        await publish(app, FlowFabric("memory://").handler(lock=ACCOUNT)(book))
        child = app.run(await (await app.submit(parent)).result())
        flow = app.flow("bookings")
        member = flow.add("book", 2)
        submitted = await app.submit_flow(flow)
        assert [(await keys_of(app, run))[0] for run in (child, submitted.member(member))] == [
            "account/1",
            "account/2",
        ]


async def test_scheduled_runs_and_failure_hooks_get_their_keys_without_a_warning(app, simulating):
    seen = []

    @app.handler(lock=Template("alert/{failure.kind}"), quota="q", quota_key=Template("{failure.input}"))
    async def alert(task: Task, failure: Failure) -> None:
        seen.append(task)

    @app.handler(lock=ACCOUNT, on_failure=alert)
    async def fail(task: Task, account: int) -> None:
        seen.append(task)
        raise Fatal("no")

    async with simulating(app) as sim:
        await app.create_quota("q", max_concurrent=1)
        await app.create_schedule("hourly", Every(3600), fail, 7)
        await sim.advance(3700)
        assert [await keys_of(app, task) for task in seen] == [("account/7", ""), ("alert/fail", "7")]
        assert sim.warnings == []


async def test_a_correction_by_name_fills_the_lock_again(ff):
    handler = ff.handler(lock=ACCOUNT)(book)
    async with ff:
        await publish(ff, handler)
        ff.handlers.clear()
        run = await ff.submit("book", 7)
        await run.cancel()
        with pytest.raises(InvalidInput, match="the template"):
            await run.replay(input={"account": None})
        await run.replay(input=8)
        assert await keys_of(ff, run) == ("account/8", "")


async def test_a_submission_may_have_its_own_template_if_it_has_the_handler(ff):
    handler = ff.handler(book)
    async with ff:
        assert await keys_of(ff, await ff.submit(handler, 7, lock=ACCOUNT)) == ("account/7", "")
        with pytest.raises(InvalidInput, match="lacks the handler"):
            await stranger(ff)("book", 7, lock=ACCOUNT)


@pytest.mark.parametrize("lock", [ACCOUNT, lambda account: f"account/{account}"])
async def test_a_worker_that_has_to_compute_the_lock_warns(ff, simulating, lock):
    ff.handler(lock=lock)(book)
    async with simulating(ff) as sim:
        await sim.advance(1)
        await ff.engine.execute(DeleteDeclarationsArgs(namespace=ff.namespace, kind="book"))
        await (await stranger(ff)("book", 7)).result()
        assert await ff.state("account/7") == [""]
        assert [(one.code, "Template" in one.message) for one in sim.warnings] == [
            ("lock_computed_late", True)
        ]


@pytest.mark.parametrize(
    ("lock", "options"), [("fixed", {}), (lambda account: None, {}), (str, {"lock": "own"}), (ACCOUNT, {})]
)
async def test_a_run_whose_order_is_safe_causes_no_warning(ff, simulating, lock, options):
    @ff.handler(lock=lock)
    async def handle(account: int) -> None: ...

    async with simulating(ff) as sim:
        await sim.advance(1)
        await (await ff.submit(handle, 7)).result()
        run = await stranger(ff)("handle", 7, **options)
        await run.result()
        await run.replay()
        await run.result()
        assert sim.warnings == []


async def test_an_accepted_run_that_cannot_fill_the_template_fails_with_the_cause(ff, simulating):
    ff.handler(lock=ACCOUNT)(book)
    async with simulating(ff) as sim:
        await sim.advance(1)
        await ff.engine.execute(DeleteDeclarationsArgs(namespace=ff.namespace, kind="book"))
        with pytest.raises(RunFailed, match="needs a text or an integer for 'account'"):
            await (await stranger(ff)("book", None)).result()


@pytest.mark.central
@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("cart/{cart}", True),
        ("{cart.owner}/items", True),
        *((text, False) for text in ("cart", "cart/7", "{}", "{0}", "{carts}", "{task}", "{shop}:cart")),
        *((text, False) for text in ("{{cart}}", '{"cart": 1}', "{cart", "cart}")),
    ],
)
async def test_a_fixed_key_with_a_parameter_in_braces_is_refused(ff, sim, text, is_refused):
    async def add(task: Task, cart: str): ...

    refusal = pytest.raises(InvalidInput, match="Template") if is_refused else nullcontext()
    await ff.create_quota("carts", max_concurrent=1)
    with refusal:
        ff.handler(name="declared", lock=text)(add)
    with refusal:
        await ff.submit(ff.handler(name="locked")(add), "ada", lock=text)
    with refusal:
        await ff.submit(ff.handler(name="limited", quota="carts")(add).bind("ada"), quota_key=text)
    await ff.submit(ff.handler(name="filled", lock=Template("cart/{cart}"))(add), "{cart}")
    assert await ff.runs().count() == (1 if is_refused else 3)


async def test_a_run_of_an_earlier_release_may_submit_with_such_a_key(ff, simulating):
    @ff.handler
    async def add(cart: str): ...

    @ff.handler
    async def shop(task: Task):
        await task.call(add, "ada", lock="cart/{cart}")

    with earlier_workers():
        async with simulating(ff):
            await (await ff.submit(shop)).result()
