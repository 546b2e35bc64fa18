"""Comparing a step's values runs none of their code, so it loads no lazy object and no expired row."""

import pytest
from django.utils.functional import SimpleLazyObject
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

from flowfabric import Task
from tests.task.matching.failing_steps import failing

pytestmark = [pytest.mark.library, pytest.mark.usefixtures("is_format_4")]


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Job(Base):
    __tablename__ = "job"
    id: Mapped[int] = mapped_column(primary_key=True)


def expired_row(_loads):
    database = create_engine("sqlite://")
    Base.metadata.create_all(database)
    with Session(database) as session:
        session.add(job := Job(1))
        session.commit()
    database.dispose()
    return job


def lazy_object(loads):
    return SimpleLazyObject(lambda: loads.append("loaded"))


class Service:
    def __init__(self, value):
        self.value = value

    def release(self, number):
        pass


def ignore(*_values):
    pass


CALLS = {
    "closure": lambda value: (lambda: ignore(value),),
    "attribute in a closure": lambda value: (lambda number: number or value.id, 7),
    "list in a closure": lambda value: (lambda values=[value]: ignore(values),),
    "argument": lambda value: (ignore, value),
    "method": lambda value: (Service(value).release, 7),
}


@pytest.mark.parametrize("make", [expired_row, lazy_object])
@pytest.mark.parametrize("call", CALLS)
async def test_a_cleanup_does_not_load_its_values(ff, sim, did, *, make, call):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", *CALLS[call](make(did)))

    await (await ff.submit(order)).result()
    assert did == []


@pytest.mark.parametrize("make", [expired_row, lazy_object])
@pytest.mark.parametrize("call", CALLS)
async def test_a_compensation_does_not_load_its_values(ff, sim, did, *, make, call):
    @ff.handler
    async def order(task: Task):
        await task.on_rollback("release", *CALLS[call](make(did)))

    await (await ff.submit(order)).result()
    assert did == []
