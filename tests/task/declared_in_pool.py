"""Declared steps in a module that pool processes can import."""

import functools
import os
from dataclasses import dataclass

from flowfabric import step, step_key


@dataclass
class Place:
    pid: int
    key: str


def here() -> Place:
    return Place(os.getpid(), step_key())


def traced(function):
    return functools.wraps(function)(lambda: function())  # noqa: PLW0108 - a wrapper


@step(process=True)
def plain() -> Place:
    return here()


@step(process=True, undo=lambda _: None)
async def awaited() -> Place:
    return here()


@traced
@step(process=True)
def decorated() -> Place:
    return here()


renamed = step(name="renamed", process=True)(here)


class Machine:
    @step(process=True)
    def method(self) -> Place:
        return here()

    @classmethod
    @step(process=True)
    def of_class(cls) -> Place:
        return here()


def body() -> None:
    plain()


@step(process=True)
def outer() -> None:
    plain()
