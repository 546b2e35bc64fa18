"""Defaults, aliases, constraints and validators that a signature states with ``Field`` and the like."""

import dataclasses
import itertools
import json
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import annotated_types as at
import attrs
import fastapi
import msgspec
import pydantic
import pydantic.v1
import pytest
from pydantic import AfterValidator, BeforeValidator, Field

from flowfabric import Task
from flowfabric.codec import Undecodable
from flowfabric.errors import InvalidInput
from flowfabric.handlers.parameters import Parameters
from flowfabric.worker.declarations import declaration_of
from tests.app.clients import explain, stranger
from tests.support.simulations import on

EMPTY = object()
NEW_TOKEN = Field(default_factory=uuid4)
NOON = datetime(2027, 1, 4, 12, tzinfo=ZoneInfo("Europe/Paris"))


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Colour(StrEnum):
    RED = "red"
    BLUE = "blue"


class Point(msgspec.Struct):
    x: int


def parameters_with(hint, default=EMPTY, *, is_single):
    def single(value): ...

    def several(other, *, value): ...

    function = single if is_single else several
    function.__annotations__ = {"value": hint}
    if default is not EMPTY:
        single.__defaults__, several.__kwdefaults__ = (default,), {"value": default}
    return Parameters(function, "kind", (), is_async=None)


def from_year(value):
    return date(int(value), 1, 1) if isinstance(value, str) else value


def stored(parameters, **arguments):
    others = {} if "other" not in parameters.named else {"other": 0}
    return parameters.encode_call(parameters.bind((), arguments | others))


CONSTRAINED = [
    (Annotated[int, Field(gt=0)], EMPTY, 1, 0),
    (int, Field(gt=0), 1, 0),
    (int, Field(5, le=5, description="a count"), 5, 6),
    (int, fastapi.Query(1, ge=1), 1, 0),
    (Annotated[str, fastapi.Body(min_length=2)], EMPTY, "ab", "a"),
    (Annotated[str, Field(pattern="^a")], EMPTY, "ab", "ba"),
    (Annotated[float, Field(multiple_of=0.1, strict=True)], EMPTY, 0.3, 0.35),
    (Annotated[Decimal, Field(decimal_places=2)], EMPTY, Decimal("1.25"), Decimal("1.255")),
    (Annotated[date, Field(gt=date(2027, 1, 1))], EMPTY, date(2027, 1, 2), date(2027, 1, 1)),
    (pydantic.PositiveInt, EMPTY, 1, -1),
    (pydantic.PositiveInt | None, None, None, -1),
    (pydantic.PositiveInt | Literal["all"], EMPTY, "all", -1),
    (pydantic.AwareDatetime, EMPTY, NOON, NOON.replace(tzinfo=None)),
    (list[pydantic.PastDate], EMPTY, [date(2000, 1, 1)], [date(9000, 1, 1)]),
    (pydantic.FiniteFloat, EMPTY, 1.5, float("inf")),
    (pydantic.UUID4, EMPTY, uuid4(), UUID(int=1)),
    (pydantic.constr(max_length=2), EMPTY, "ab", "abc"),
    (pydantic.conlist(Point, min_length=1), EMPTY, [Point(1)], []),
    (int | None, Field(None, gt=0), None, 0),
    (list[pydantic.PositiveInt], EMPTY, [1], [1, 0]),
    (dict[str, pydantic.PositiveInt], EMPTY, {"a": 1}, {"a": 0}),
    (tuple[str, pydantic.PositiveInt], EMPTY, ("a", 1), ("a", 0)),
    (Annotated[set[int], at.Len(1, 2)], EMPTY, {1}, {1, 2, 3}),
    (Annotated[int, at.Interval(ge=1, le=3)], EMPTY, 3, 4),
    (at.LowerCase[str], EMPTY, "a", "A"),
    (Annotated[datetime, at.Timezone(...)], EMPTY, NOON, NOON.replace(tzinfo=None)),
    (Annotated[int, msgspec.Meta(ge=0)], EMPTY, 0, -1),
    (Annotated[str, msgspec.Meta(pattern="^a")], EMPTY, "a", "b"),
    (Annotated[bytes, msgspec.Meta(max_length=1)], EMPTY, b"a", b"ab"),
    (Annotated[datetime, msgspec.Meta(tz=False)], EMPTY, NOON.replace(tzinfo=None), NOON.astimezone(UTC)),
    (Annotated[Cat | Dog, Field(discriminator="kind")], EMPTY, Dog(), {}),
    (int, pydantic.v1.Field(3, gt=0), 1, 0),
    (Annotated[str, Field(pattern="^(?!b)")], EMPTY, "a", "b"),
    (Annotated[int | str, Field(union_mode="left_to_right"), at.Predicate(bool)], EMPTY, "a", 0),
    ("Annotated[int, at.Predicate(lambda year: year >= NOON.year)]", EMPTY, 2027, 2026),
    (int, attrs.field(validator=attrs.validators.gt(0)), 1, 0),
    (Annotated[Decimal, Field(ge=0.01)], EMPTY, Decimal("0.01"), Decimal("0.009")),
    (Annotated[Decimal, Field(lt=0.1)], EMPTY, Decimal("0.09"), Decimal("0.1")),
    (Annotated[float, Field(le=Decimal("0.1"))], EMPTY, 0.1, float("nan")),
    (Annotated[float, Field(multiple_of=0.1)], EMPTY, 0.1 + 0.2, 0.301),
    (
        Annotated[datetime, Field(gt=NOON.replace(year=2020, tzinfo=None))],
        EMPTY,
        NOON,
        NOON.replace(year=2019),
    ),
    (Annotated[date, Field(gt="2027-01-01")], EMPTY, date(2027, 1, 2), date(2027, 1, 1)),
    (Annotated[timedelta, Field(gt=0)], EMPTY, timedelta(1), timedelta(0)),
    (Annotated[Path, Field(max_length=2)], EMPTY, Path("ab"), Path("abc")),
    (Annotated[Colour, Field(pattern="^r")], EMPTY, Colour.RED, Colour.BLUE),
    (Annotated[pydantic.InstanceOf[Point], at.Predicate(lambda point: point.x)], EMPTY, Point(1), Point(0)),
]


@pytest.mark.parametrize("is_single", [True, False])
@pytest.mark.parametrize(("hint", "default", "valid", "invalid"), CONSTRAINED)
def test_a_constraint_refuses_only_what_violates_it_and_no_run_that_has_begun(
    hint, default, valid, invalid, is_single
):
    parameters = parameters_with(hint, default, is_single=is_single)
    unconstrained = parameters_with(parameters.type_of("value"), is_single=is_single)
    decoded = parameters.decode(*stored(parameters, value=valid))["value"]
    assert (decoded, type(decoded)) == (valid, type(valid))
    assert stored(parameters, value=valid) == stored(unconstrained, value=valid)
    with pytest.raises(Undecodable, match="argument 'value'"):
        stored(parameters, value=invalid)
    earlier = stored(unconstrained, value=invalid)
    with pytest.raises(Undecodable):
        parameters.decode(*earlier)
    assert parameters.decode(*earlier, has_begun=True) == unconstrained.decode(*earlier)


@pytest.mark.central
@pytest.mark.parametrize("is_single", [True, False])
@pytest.mark.parametrize(
    ("hint", "default", "expected"),
    [
        (bool, Field(False, description="delete"), False),
        (list[int], Field(default_factory=list), []),
        (list[int], Field([1]), [1]),
        (int, Field(default_factory=lambda: 3), 3),
        (Annotated[int, Field(default=3)], EMPTY, 3),
        (Annotated[int, Field(default_factory=lambda: 3)], Field(gt=0), 3),
        (Annotated[int, Field(default=4)], 3, 3),
        (Annotated[str, AfterValidator(str.upper)], Field("a", validate_default=True), "A"),
        (int, fastapi.Body(3), 3),
        (int, pydantic.v1.Field(3), 3),
        (int, dataclasses.field(default=3), 3),
        (list[int], dataclasses.field(default_factory=lambda: [3]), [3]),
        (int, msgspec.field(default=3), 3),
        (list[int], msgspec.field(default_factory=list), []),
        (int, attrs.field(default="3", converter=int), 3),
        (list[int], attrs.Factory(list), []),
    ],
)
def test_an_omitted_argument_gets_the_default_of_its_field(hint, default, expected, is_single):
    parameters = parameters_with(hint, default, is_single=is_single)
    first, second = (parameters.with_defaults(parameters.decode(*stored(parameters))) for _ in range(2))
    assert first["value"] == expected
    assert not isinstance(expected, list) or first["value"] is not second["value"]


@pytest.mark.central
@pytest.mark.parametrize("default", [Field(), Field(...), fastapi.Body(), dataclasses.field(), attrs.field()])
def test_a_field_without_a_default_is_required(default):
    with pytest.raises(Undecodable, match="argument 'value' is missing"):
        stored(parameters_with(int, default, is_single=False))


@pytest.mark.central
@pytest.mark.parametrize("is_single", [True, False])
@pytest.mark.parametrize(
    ("hint", "given", "expected"),
    [
        (Annotated[int, AfterValidator(lambda cents: cents * 2)], 2, 4),
        (Annotated[list[str], BeforeValidator(lambda text: text.split(","))], "a,b", ["a", "b"]),
        (
            list[Annotated[str, pydantic.StringConstraints(strip_whitespace=True, to_lower=True)]],
            [" A "],
            ["a"],
        ),
        (Annotated[datetime, BeforeValidator(lambda value: value)], NOON, NOON),
        (Annotated[list[Point], AfterValidator(lambda points: points[:1])], [Point(1), Point(2)], [Point(1)]),
        (Annotated[date, BeforeValidator(from_year)], "2027", date(2027, 1, 1)),
        (Annotated[date, BeforeValidator(from_year)], NOON.date(), NOON.date()),
        (pydantic.Base64Bytes, b"hi", b"hi"),
        (Annotated[int, "a count", {"unit": "pieces"}, Field(title="Count"), at.Unit("m"), Cat], -1, -1),
    ],
)
def test_a_validator_changes_an_argument_once(hint, given, expected, is_single):
    parameters = parameters_with(hint, is_single=is_single)
    assert repr(parameters.decode(*stored(parameters, value=given))["value"]) == repr(expected)


@on("memory", "http")
async def test_a_submitter_without_the_handler_is_held_to_the_published_signature(ff, simulating):
    @ff.handler
    def ship(
        item: str = Field(alias="itemId", pattern="^[a-z]"),
        count: int = Field(gt=0),
        *,
        note: str = Field("none"),
        **extras: pydantic.PositiveInt,
    ) -> list:
        return [item, count, note, extras]

    schema = json.loads(declaration_of(ship).input_schema)
    assert (schema["required"], schema["properties"]["count"]["exclusiveMinimum"]) == (["item", "count"], 0)
    async with simulating(ff) as sim:
        for submit in (ff.submit, stranger(ff)):
            run = await submit("ship", {"itemId": "lamp", "count": 2, "bulbs": 1})
            assert await run.result() == ["lamp", 2, "none", {"bulbs": 1}]
            for invalid in (["lamp", 0], ["lamp"], {"item": "lamp", "count": 1, "bulbs": 0}):
                with pytest.raises(InvalidInput):
                    await submit("ship", invalid)
        run = await stranger(ff)("ship", ["LAMP", 1])
        await sim.advance(1)
        assert "argument 'item'" in (await explain(ff, run)).sentence


async def test_a_default_inside_annotated_keeps_the_form_of_a_plain_input(ff, sim):
    @ff.handler
    async def add(a: int, b: Annotated[int, Field(default=3)]) -> int:
        return a + b

    assert [await (await ff.submit(add, value)).result() for value in ({"a": 1, "b": 1}, [1])] == [2, 4]


@pytest.mark.central
@pytest.mark.parametrize("takes_task", [True, False])
async def test_a_factory_gives_every_attempt_the_same_value(ff, sim, takes_task):
    seen = []

    async def pay(cents: int, token=NEW_TOKEN) -> None:
        seen.append(token)
        if len(seen) == 1:
            raise ConnectionError

    async def pay_with_task(task: Task, cents: int, token: UUID = NEW_TOKEN) -> None:
        await pay(cents, token)

    handler = ff.handler(retries=1, backoff=0)(pay_with_task if takes_task else pay)
    for _ in range(2):
        await (await ff.submit(handler, 5)).result()
    assert seen[0] == seen[1] != seen[2]


@pytest.mark.central
@pytest.mark.parametrize("lock", [None, lambda _: None])
async def test_a_rerun_sees_what_a_validator_returned_in_the_first_run(ff, sim, lock):
    numbers, seen = itertools.count(), []

    def stamp(text):
        if seen:
            raise ValueError("too late")
        return f"{text} {next(numbers)}"

    @ff.handler(resident=False, lock=lock)
    async def wait(task: Task, text: Annotated[str, AfterValidator(stamp)]) -> None:
        seen.append(text)
        await task.sleep(60)

    await (await ff.submit(wait, "a")).result()
    assert seen == [seen[0]] * 2 != ["a"] * 2


async def test_a_key_function_gets_the_default_of_a_field_but_not_of_a_factory(ff):
    async def post(text: str, account: str = Field("main"), token: UUID = NEW_TOKEN): ...

    by_account = ff.handler(name="a", lock=lambda *, account: account)(post)
    by_token = ff.handler(name="b", lock=lambda *, token: token)(post)
    assert by_account.lock_of(*by_account.encode_input("hi")) == "main"
    assert by_token.lock_of(*by_token.bind("hi", token=UUID(int=1)).encoded()) == str(UUID(int=1))
    with pytest.raises(InvalidInput, match="pass that argument"):
        by_token.lock_of(*by_token.encode_input("hi"))


async def test_a_function_that_validates_its_calls_is_left_to_do_so(ff, sim):
    @ff.handler
    @pydantic.validate_call
    async def pay(
        euros: Annotated[int, AfterValidator(lambda n: n * 100)], *, fee: int = Field(3, alias="f")
    ) -> int:
        return euros + fee

    assert await (await ff.submit(pay, 2)).result() == 203


async def test_a_direct_call_gets_the_default_of_a_field(ff):
    @ff.handler
    async def clean_up(folder: str, really: bool = Field(False)) -> bool:
        return really

    assert (await clean_up("a"), await clean_up("a", really=True)) == (False, True)


async def test_an_approved_call_has_its_defaults_and_meets_its_constraints(ff, sim):
    limit, seen = [100], []

    def small(cents):
        if cents > limit[0]:
            raise ValueError("too much")
        return cents

    def refund(cents: Annotated[int, AfterValidator(small)], token: UUID = NEW_TOKEN): ...

    @ff.handler(resident=False)
    async def ask(task: Task, cents: int) -> str:
        try:
            seen.append(await task.approve_call(refund, {"cents": cents}))
        except InvalidInput as error:
            return str(error)
        await task.sleep(60)
        return "done"

    assert "too much" in await (await ff.submit(ask, 101)).result()
    run = await ff.submit(ask, 100)
    await sim.advance(1)
    [approval] = [one async for one in ff.approvals()]
    limit[0] = 1
    await run.signal("refund", {"approved": True}, source_identity="ada")
    assert await run.result() == "done"
    assert seen == [{"cents": 100, "token": UUID(approval.arguments["token"])}] * 2


async def test_a_retry_is_not_held_back_by_a_constraint_that_its_first_attempt_met(ff, sim):
    attempts = []

    @ff.handler(retries=1)
    async def remind(seat: Annotated[int, at.Predicate(lambda _: not attempts)]) -> int:
        attempts.append(seat)
        if len(attempts) == 1:
            raise OSError("no connection")
        return seat

    assert await (await ff.submit(remind, 7)).result() == 7
