"""Requests as the contracts' existing HTTP clients send them."""

import pytest

from flowfabric.contracts import DescribeExecutionArgs
from tests.server.conftest import CREATION, ID


async def test_capabilities_directly_under_the_policy_are_required(client, engine):
    created = await client.post(
        "/v1/executions", json=CREATION | {"policy": {"required_capabilities": ["gpu"]}}
    )
    assert created.status_code == 201
    snapshot = await engine.execute(DescribeExecutionArgs(execution_id=ID), namespace="demo")
    assert snapshot.required_capabilities == ("gpu",)


@pytest.mark.parametrize(
    ("tag", "found"),
    [
        ("tenant=7", 1),
        ("tenant=8", 0),
        ("tenant=7,region=eu,shop.order-id=1", 1),
        ("shop.name=cn=a,ou=b,shop.order-id=1", 1),
    ],
)
async def test_lists_filter_by_tags_with_and_without_a_prefix(client, tag, found):
    tags = {"tenant": "7", "region": "eu", "shop.order-id": "1", "shop.name": "cn=a,ou=b"}
    await client.post("/v1/executions", json=CREATION | {"tags": tags, "namespace": "default"})
    listed = await client.get("/v1/view/executions", params={"tag": tag})
    assert len(listed.json()["executions"]) == found
