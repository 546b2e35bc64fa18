"""An application's own SQLite database, for tests that count the commits of database steps."""

from functools import cache

from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.orm import sessionmaker
from sqlalchemy.schema import CreateTable

from flowfabric.integrations.sqlalchemy import step_table


@cache
def sessions_of(path):
    """Return the sessions of a database with the table ``writes``. Several processes may share it."""
    engine = create_engine(f"sqlite:///{path}", poolclass=NullPool, connect_args={"timeout": 60})
    event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous = OFF"))
    with engine.begin() as connection:
        connection.execute(CreateTable(step_table, if_not_exists=True))
        connection.execute(text("CREATE TABLE IF NOT EXISTS writes (name text)"))
    return sessionmaker(engine)


def write(session, name) -> int:
    """Add a row, and return the number of rows with its name."""
    session.execute(text("INSERT INTO writes VALUES (:name)"), {"name": name})
    return count_writes(session, name)


def count_writes(session, name):
    return session.scalar(text("SELECT count(*) FROM writes WHERE name = :name"), {"name": name})
