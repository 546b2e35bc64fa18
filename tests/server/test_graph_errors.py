"""An error in a submitted flow document names its member."""

import pytest

from flowfabric import FlowFabric
from flowfabric.errors import InvalidInput, LaneClosed
from flowfabric.testing import simulate
from tests.client.flow_mistakes import MISTAKES, document

UNKNOWN_LIMITS = [{"kind": "send", "budgets": ["none"]}, {"kind": "send", "quota": "none"}]


@pytest.mark.parametrize("validate", [0, 1])
@pytest.mark.parametrize("ship", MISTAKES + UNKNOWN_LIMITS, ids=lambda ship: str(ship)[:50])
async def test_an_error_names_its_member_once(client, ship, validate):
    answer = await client.post(f"/v1/graphs?validate={validate}", json=document(ship))
    assert answer.json()["message"].count("member 'ship'") == 1


@pytest.mark.central
@pytest.mark.parametrize(("value", "error"), [("one", InvalidInput), (1, LaneClosed)])
async def test_a_declaration_and_a_closed_lane_name_the_member(value, error):
    ff = FlowFabric("memory://")

    @ff.handler
    async def send(order: int): ...

    async with simulate(ff) as sim:
        await sim.settle()
        await ff.drain_lane("default")
        flow = ff.flow("order")
        flow.add("send", value, name="ship")
        with pytest.raises(error, match=r"^member 'ship': "):
            await ff.submit_flow(flow)
