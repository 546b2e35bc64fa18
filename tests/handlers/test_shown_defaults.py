"""The parameters' defaults that a declaration publishes."""

import dataclasses
from decimal import Decimal
from enum import StrEnum
from http import HTTPMethod

from flowfabric import FlowFabric
from flowfabric.worker.declarations import declaration_of

SETTING = "from the environment"


def test_plain_defaults_are_published_but_no_possible_secret():
    @FlowFabric("memory://").handler
    async def ship(
        order: int,
        *,
        carrier: str = "DHL",
        fee: Decimal = Decimal("4.50"),
        insured: bool = True,
        method: HTTPMethod = HTTPMethod.PUT,
        boxes: int = dataclasses.field(default=0),
        note: str | None = None,
        account: str = SETTING,
        password: str = "hunter2",  # noqa: S107
        url: str = "https://ada:hunter2@example.com",
    ): ...

    shown = declaration_of(ship).shown_defaults
    assert shown == {"carrier": "DHL", "fee": "4.50", "insured": "true", "method": "PUT", "boxes": "0"}


def test_workers_of_the_same_code_publish_the_same_declaration_whatever_their_settings():
    def declared(setting: int):
        account = StrEnum("Account", {"LIVE": f"live-{setting}"})

        @FlowFabric("memory://").handler
        async def pay(
            pin: int = setting,
            rate: float = setting / 2,
            payer: str = account.LIVE,
            offset: int = -1,
            fee: Decimal = Decimal(0),
        ): ...

        return declaration_of(pay)

    assert declared(4711).shown_defaults == {"offset": "-1", "fee": "0"}
    assert declared(4711) == declared(4712)
