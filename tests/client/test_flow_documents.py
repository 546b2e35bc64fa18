"""An error in a flow document names its member."""

import json

import pytest

from flowfabric import FlowFabric
from flowfabric.client.flow_documents import read_flow
from flowfabric.errors import InvalidInput
from tests.client.flow_mistakes import MISTAKES, document


async def submit(flow):
    async with FlowFabric("memory://") as ff:
        await ff.submit_flow(read_flow(json.dumps(flow).encode(), "ada"))


@pytest.mark.parametrize("ship", MISTAKES, ids=lambda ship: str(ship)[:50])
async def test_an_error_names_its_member_once(ship):
    with pytest.raises(ValueError, match=r"^member 'ship'") as caught:
        await submit(document(ship))
    assert str(caught.value).count("member 'ship'") == 1


async def test_the_error_keeps_its_details():
    with pytest.raises(InvalidInput) as caught:
        await submit(document({"kind": "send", "input": 1, "arguments": {}}))
    assert caught.value.details == {"field": "input", "rule": "one of input and arguments"}


async def test_an_error_outside_the_members_names_none():
    with pytest.raises(ValueError, match=r"^Expected `str`, got `int` - at `\$.kind`$"):
        await submit(document({}) | {"kind": 5})
