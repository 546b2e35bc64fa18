"""Declared steps with SQLAlchemy's sessions, in the threads in which they run."""

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

from flowfabric import Depends, SyncTask, Task, step

pytestmark = pytest.mark.library


class Seats:
    def __init__(self, path):
        self.sessions = sessionmaker(create_engine(f"sqlite:///{path}", poolclass=NullPool))
        self.scoped, self.used = scoped_session(self.sessions), []
        self.execute(self.sessions(), "CREATE TABLE seats (name TEXT)")

    def execute(self, session, statement, **values):
        with session.begin():
            session.execute(text(statement), values)
        self.used.append(session)

    def free(self, _result: None, name: str, session=None) -> None:
        self.execute(session or self.scoped(), "DELETE FROM seats WHERE name = :name", name=name)

    @step(undo=free)
    def book(self, name: str, session=None) -> None:
        self.execute(session or self.scoped(), "INSERT INTO seats VALUES (:name)", name=name)

    @step
    def count(self) -> int:
        with self.sessions() as session:
            return session.scalar(text("SELECT count(*) FROM seats"))


@pytest.fixture
def seats(tmp_path):
    return Seats(tmp_path / "shop.db")


async def test_in_a_sync_handler_a_step_and_its_undo_use_the_session_of_a_dependency(ff, sim, seats):
    def opened():
        with seats.sessions() as session:
            yield session

    @ff.handler(strict=True)
    def trip(task: SyncTask, session=Depends(opened)) -> None:
        seats.book("a", session)
        task.sleep(60)
        raise ValueError(f"{seats.count()} booked")

    assert "1 booked" in (await (await ff.submit(trip)).wait()).failure_reason
    assert (seats.count(), sim.warnings) == (0, [])


async def test_in_an_async_handler_each_try_has_a_scoped_session_of_its_own(ff, sim, seats):
    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        await task.map(seats.book, "abc")
        raise ValueError(f"{await task.step(seats.count)} booked")

    assert "3 booked" in (await (await ff.submit(trip)).wait()).failure_reason
    assert (seats.count(), len(set(seats.used)), sim.warnings) == (0, 7, [])
