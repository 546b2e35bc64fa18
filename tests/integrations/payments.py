"""The application database that the tests of ``once`` with SQLAlchemy write to."""

from dataclasses import dataclass

from sqlalchemy import NullPool, create_engine, func, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from flowfabric.integrations.sqlalchemy import once, step_table
from tests.support.postgres import schema_of, server


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


@dataclass
class Receipt:
    number: int


class Database:
    """The application's database, reached through one driver."""

    def __init__(self, driver, folder):
        self.is_async, schema = driver in ("asyncpg", "async psycopg"), schema_of(folder)
        if driver == "sqlite":
            self.engine = create_engine(f"sqlite:///{folder}/shop.db")
        else:
            url = server().url().replace("postgresql:", "postgresql+psycopg:")
            settings = {"options": f"-c search_path={schema}"}
            self.engine = create_engine(url, connect_args=settings)
            with self.engine.begin() as connection:
                connection.execute(text(f"CREATE SCHEMA {schema}"))
        Base.metadata.create_all(self.engine)
        step_table.create(self.engine)
        self.sessions = sessionmaker(self.engine)
        if driver == "asyncpg":
            url, settings = url.replace("psycopg", "asyncpg"), {"server_settings": {"search_path": schema}}
        if self.is_async:
            engine = create_async_engine(url, connect_args=settings, poolclass=NullPool)
            self.sessions = async_sessionmaker(engine)

    def once(self, task, function):
        """Return a step of a function that takes a sync session, for either kind of driver."""
        if not self.is_async:
            return once(task, self.sessions, function)

        async def awaited(session: AsyncSession, *args):
            return await session.run_sync(function, *args)

        awaited.__annotations__ = function.__annotations__
        return once(task, self.sessions, awaited)

    def counts(self):
        with self.engine.connect() as connection:
            tables = Payment.__table__, step_table
            return tuple(connection.scalar(select(func.count()).select_from(table)) for table in tables)


def pay(session: Session, cents: int = 1) -> Receipt:
    session.add(payment := Payment(cents=cents))
    session.flush()
    return Receipt(payment.id)
