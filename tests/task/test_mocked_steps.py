"""A mock with a signature has that signature's return type."""

from dataclasses import dataclass
from functools import partial
from types import MethodType
from typing import Any, TypeVar
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.task.journal.step_values import return_type
from flowfabric.testing import simulate

T = TypeVar("T")


@dataclass
class Receipt:
    number: str


async def charge() -> Receipt: ...
def quoted() -> Receipt: ...
def parse(kind: type[T]) -> T: ...


class Client:
    async def charge(self) -> Receipt: ...
    def __call__(self) -> Receipt: ...


async def test_a_mocked_step_returns_its_class_also_after_a_wait():
    ff, mock = FlowFabric(), create_autospec(charge, return_value=Receipt("r1"))

    @ff.handler
    async def order(task: Task) -> str:
        receipt = await task.step("charge", mock)
        await task.sleep(3_600)
        return receipt.number

    async with simulate(ff, strict=True):
        assert await (await ff.submit(order)).result() == "r1"
    mock.assert_awaited_once()


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: create_autospec(quoted), Receipt),
        (lambda: partial(create_autospec(parse), Receipt), Receipt),
        (lambda: create_autospec(Client, instance=True), Receipt),
        (lambda: create_autospec(Client, instance=True).charge, Receipt),
        (lambda: create_autospec(Client()).charge, Receipt),
        (lambda: create_autospec(Client().charge), Receipt),
        (lambda: MethodType(create_autospec(Client.charge), Client()), Receipt),
        (lambda: create_autospec(Receipt), Any),
        (lambda: create_autospec(lambda: 1), Any),
        (lambda: Mock(spec=quoted), Any),
        (lambda: AsyncMock(spec=Client().charge), Any),
        (Mock, Any),
        (AsyncMock, Any),
    ],
)
def test_the_return_type_of_each_kind_of_mock(make, expected):
    assert return_type(make()) is expected
