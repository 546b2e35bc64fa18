"""Finding the type of a step or a handler behind wrappers and behind imports for type checkers."""

from __future__ import annotations

import asyncio
import contextvars
import functools
from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Self

import anyio.to_thread
import openai
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from openai.types.chat import ParsedChatCompletion
from starlette.concurrency import run_in_threadpool

from flowfabric import Depends, FlowFabric
from flowfabric.task.journal.step_values import return_type
from tests.codec import samples
from tests.codec.samples import Parts, picture

pytestmark = pytest.mark.library

if TYPE_CHECKING:
    from collections.abc import Awaitable
    from pathlib import PurePosixPath

    from elsewhere import Unknown  # type: ignore[import-not-found]

    from flowfabric import Task
    from tests.codec.samples import Address


@dataclass
class Quote:
    cents: Decimal

    @classmethod
    def free(cls) -> Self:
        return cls(Decimal(0))

    def __call__(self) -> Quote:
        return self


def quote(item: Unknown = None) -> Quote:
    return Quote(Decimal(12))


async def fetch() -> Quote:
    return quote()


def later() -> Awaitable[Quote]:
    return fetch()


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


CALLS = {
    "to_thread": (asyncio.to_thread, quote, "lamp"),
    "to_thread of a partial": (asyncio.to_thread, functools.partial(quote, item="lamp")),
    "partial of to_thread": (functools.partial(asyncio.to_thread, quote),),
    "to_thread of a class": (asyncio.to_thread, Quote, Decimal(1)),
    "context": (asyncio.to_thread, contextvars.Context().run, quote),
    "anyio": (anyio.to_thread.run_sync, quote),
    "starlette": (run_in_threadpool, quote, "lamp"),
    "sync_to_async": (sync_to_async(quote),),
    "sync_to_async of a partial": (sync_to_async(functools.partial(quote, "lamp")),),
    "async_to_sync": (asyncio.to_thread, async_to_sync(fetch)),
    "wraps": (logged(quote),),
    "wraps of a partial": (logged(functools.partial(quote, "lamp")),),
    "cache": (functools.cache(quote),),
    "handler": (FlowFabric().handler(fetch),),
    "self": (Quote.free,),
    "callable dataclass": (Quote(Decimal(1)),),
    "awaitable": (later,),
}


@pytest.mark.parametrize("name", CALLS)
async def test_a_step_keeps_its_type_behind_a_wrapper(ff, sim, name):
    seen = []

    @ff.handler
    async def offer(task: Task) -> None:
        seen.append(await task.step("quote", *CALLS[name]))
        await task.sleep(1)

    await (await ff.submit(offer)).result()
    assert [(type(one), type(one.cents)) for one in seen] == [(Quote, Decimal)] * 2


async def test_a_step_in_an_executor_keeps_its_type():
    call = functools.partial(asyncio.get_running_loop().run_in_executor, None, quote)
    assert return_type(call) is Quote


def test_a_class_that_is_passed_to_a_generic_function_is_its_result():
    with openai.OpenAI(api_key="none", base_url="http://127.0.0.1:1") as client:
        parse = client.chat.completions.parse
        call = functools.partial(parse, model="m", messages=[], response_format=samples.Address)
        assert return_type(call) is ParsedChatCompletion[samples.Address]


@dataclass
class Parcel:
    to: Address
    label: PurePosixPath | None = None
    parts: Parts = 1


def address() -> Address:
    return samples.Address(street="Elm")


async def test_names_that_are_imported_only_for_type_checkers_work(ff, sim):
    seen = []

    @ff.handler
    async def send(
        task: Task, parcel: Parcel, home: Annotated[Address, Depends(address)], *, client: Unknown = None
    ) -> Address:
        seen.extend([parcel, home])
        return await task.step("address", address)

    parcel = Parcel(address(), parts={"a": [1]})
    assert await (await ff.submit(send, parcel)).result() == address()
    assert picture(seen) == picture([parcel, address()])


def test_a_step_whose_annotation_names_nothing_returns_plain_data():
    def unknown() -> list[Unknown]: ...

    assert return_type(unknown) is Any


def test_a_local_class_that_a_step_uses_is_its_type():
    @dataclass
    class Local:
        cents: int

    def local() -> Local:
        return Local(1)

    assert return_type(local) is Local
