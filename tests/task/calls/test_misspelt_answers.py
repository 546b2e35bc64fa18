"""An approval whose field is misspelt is refused, because the field's default would count instead."""

from dataclasses import dataclass

import msgspec
import pydantic
import pytest

from flowfabric import Task, errors
from tests.support.simulations import also_served


@dataclass
class Plain:
    approved: bool
    percent: int = 0


class Struct(msgspec.Struct):
    approved: bool
    percent: int = 0


class Model(pydantic.BaseModel):
    approved: bool
    percent: int = 0


class Dated(Model):
    approved_at: str = ""


class Open(Model, extra="allow"):
    pass


class Aliased(pydantic.BaseModel, populate_by_name=True):
    approved: bool
    percent: int = pydantic.Field(0, alias="percents")


class Chosen(pydantic.BaseModel):
    approved: bool
    percent: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("percent", "percents"))


@pytest.fixture
def asking(ff, sim):
    async def asking(kind):
        @ff.handler
        async def discount(task: Task):
            decision = await task.wait_for_approval(question="Discount?", payload_type=kind)
            return decision.answers[0].payload.percent

        run = await ff.submit(discount)
        await sim.settle()
        return run

    return asking


@also_served
@pytest.mark.parametrize("kind", [Plain, Struct, Model])
@pytest.mark.parametrize("name", ["percnt", "Percent", "PERCENT", "precent"])
async def test_a_misspelt_field_is_refused_and_may_be_corrected(asking, kind, name):
    run = await asking(kind)
    with pytest.raises(errors.InvalidInput, match=f"{name}.*did you mean 'percent'"):
        await run.approve(by="ines", **{name: 10})
    await run.approve(by="ines", percent=10)
    assert await run.result() == 10


@pytest.mark.parametrize(
    ("kind", "fields", "percent"),
    [
        (Plain, {"channel": "sales"}, 0),
        (Plain, {"percent_id": 3}, 0),
        (Dated, {"approved_by": "ines"}, 0),
        (Plain, {"percent": 10, "percents": 3}, 10),
        (Open, {"percents": 3}, 0),
        (Aliased, {"percent": 10}, 10),
        (Aliased, {"percents": 10}, 10),
        (Chosen, {"percents": 10}, 10),
    ],
)
async def test_other_fields_and_aliases_are_accepted(asking, kind, fields, percent):
    run = await asking(kind)
    await run.approve(by="ines", **fields)
    assert await run.result() == percent


async def test_a_refusal_counts_despite_a_misspelt_field(asking):
    run = await asking(Plain)
    await run.refuse(by="ines", percnt=10)
    assert await run.result() == 0
