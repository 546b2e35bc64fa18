"""The warning about a handler name that no worker knows."""

from unittest.mock import AsyncMock

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.unknown_handlers import unknown_handler_warnings


async def test_a_name_is_suggested_from_any_page_of_declarations(ff, simulating):
    for name in ("archive", "invoice", "shipment"):
        ff.handler(name=name)(lambda: None)

    async def execute(query):
        page = await ff.engine.execute(replace(query, limit=1))
        return replace(page, workers=()) if hasattr(page, "workers") else page

    async with simulating(ff) as sim:
        await sim.settle()
        [warning] = await unknown_handler_warnings(execute, ff.namespace, ["invoice", "shipmnet"])
    assert "'shipment'" in warning


async def test_a_caller_who_may_not_read_the_names_gets_no_warning():
    assert (
        await unknown_handler_warnings(AsyncMock(side_effect=errors.Unauthorized()), "default", ["a"]) == []
    )
