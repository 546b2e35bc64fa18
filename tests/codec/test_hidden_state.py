"""State that the JSON encoders do not see: expired ORM fields, order, container settings and time zones."""

from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest
import sqlalchemy as sa
from dateutil import tz
from sqlalchemy import orm

from flowfabric import Task
from flowfabric.codec import (
    Unencodable,
    decode_result,
    decode_value,
    encode_message,
    encode_result,
    encode_value,
)
from flowfabric.util.user_warnings import WarningLog

pytestmark = pytest.mark.library


class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, init=False)
    order_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"), init=False)


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, init=False)
    paid: orm.Mapped[bool]
    lines: orm.Mapped[list[Line]] = orm.relationship(default_factory=list)


class Row(pydantic.BaseModel):
    """Like a SQLModel table class, it is mapped by SQLAlchemy, and its constructor converts nothing."""

    __slots__ = ("__weakref__",)
    model_config = {"table": True}

    id: int | None = None
    price: Decimal = Decimal(0)
    due: date | None = None
    at: datetime | None = None

    def __new__(cls, **_values):
        row = super().__new__(cls)
        object.__setattr__(row, "__pydantic_fields_set__", set())
        object.__setattr__(row, "__pydantic_extra__", None)
        object.__setattr__(row, "__pydantic_private__", None)
        return row

    def __init__(self, **values):
        for name, field in type(self).model_fields.items():
            setattr(self, name, values.get(name, field.default))
        self.model_fields_set.update(values)

    __setattr__ = object.__setattr__


class Remark:
    pass


COLUMNS = {"price": sa.Numeric(8, 2), "due": sa.Date, "at": sa.DateTime}
REMARKS = sa.Table("remarks", Base.metadata, sa.Column("id", sa.ForeignKey("rows.id"), primary_key=True))
ROWS = sa.Table(
    "rows",
    Base.metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    *(sa.Column(name, kind) for name, kind in COLUMNS.items()),
)
Base.registry.map_imperatively(Remark, REMARKS)
Base.registry.map_imperatively(Row, ROWS, properties={"remarks": orm.relationship(Remark)})

SPRING = datetime(2027, 3, 20, 9, tzinfo=UTC)


@pytest.fixture
def session():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as opened:
        yield opened
    engine.dispose()


def committed(session, record):
    session.add(record)
    session.commit()
    return record


def placed(value, kind):
    """The value alone and inside each kind of container, with a function that takes it out again."""
    yield value, kind, lambda whole: whole
    yield {"a": [value]}, dict[str, list[kind]], lambda whole: whole["a"][0]
    holder = make_dataclass("Holder", [("part", kind)], frozen=True)
    yield holder(value), holder, lambda whole: whole.part
    model = pydantic.create_model("Holder", part=(kind, ...))
    yield model.model_construct(part=value), model, lambda whole: whole.part


def arrivals(part, part_kind):
    """What arrives of a value in each place: as a result, as an input and as a signal."""
    for value, kind, inner in placed(part, part_kind):
        yield inner(decode_result(*encode_result(value, kind, "step"), kind))
        yield inner(decode_value(*encode_value(value, kind), kind))
        yield inner(decode_value(*encode_message(value), kind))


@pytest.mark.central
def test_the_expired_fields_of_an_object_in_a_session_are_loaded(session):
    order, row = committed(session, Order(paid=True)), committed(session, Row(price=Decimal("1.50")))
    assert decode_value(*encode_value([order])) == [{"id": 1, "paid": True, "lines": []}]
    assert {(read.id, read.price) for read in arrivals(row, Row)} == {(1, Decimal("1.50"))}
    assert not session.dirty


@pytest.mark.central
@pytest.mark.parametrize(("make", "kind"), [(lambda: Order(paid=True), Any), (Row, Any), (Row, Row)])
def test_an_expired_object_without_a_session_is_refused(session, make, kind):
    record = committed(session, make())
    session.close()
    for value, whole, _ in placed(record, kind):
        for encode in (encode_value, lambda *both: encode_result(*both, "step")):
            with pytest.raises(Unencodable, match="expire_on_commit"):
                encode(value, whole)
        with pytest.raises(Unencodable, match="expire_on_commit"):
            encode_message(value)


@pytest.mark.central
def test_a_relationship_that_cannot_be_loaded_is_left_out(session):
    order = committed(session, Order(paid=True))
    session.refresh(order, ["id", "paid"])
    session.close()
    for encoded in (encode_value([order]), encode_result([order], Any, "step"), encode_message([order])):
        assert decode_value(*encoded) == [{"id": 1, "paid": True}]


async def test_an_expired_row_does_not_fill_parameters_with_none(ff, sim, session):
    @ff.handler
    async def bill(task: Task, id: int | None, price: Any, due: Any, at: Any) -> None:  # noqa: A002
        pass

    row = committed(session, Row())
    session.close()
    with pytest.raises(Unencodable, match="expire_on_commit"):
        await ff.submit(bill, row)


def test_the_fields_of_a_table_model_have_their_types(caplog):
    row = Row(price=Decimal("1.50"), due=date(2027, 1, 1), at=SPRING.astimezone(ZoneInfo("Europe/Berlin")))
    for read in arrivals(row, Row):
        assert repr((read.price, read.due, read.at)) == repr((row.price, row.due, row.at))
        assert read.model_fields_set == {"price", "due", "at"}
        assert sa.inspect(read).object is read
    assert not caplog.records


def ordered():
    agents = OrderedDict(ana=1, bo=2, cy=3)
    agents.move_to_end("ana")
    return agents


class Sorted(dict):
    def __iter__(self):
        return iter(sorted(super().__iter__()))


@pytest.mark.parametrize("kind", [OrderedDict[str, int], dict[str, int], Any])
@pytest.mark.parametrize("mapping", [ordered(), Sorted(b=1, a=2)])
def test_a_mapping_keeps_the_order_of_its_iteration(mapping, kind):
    assert {tuple(read) for read in arrivals(mapping, kind)} == {tuple(mapping)}


@pytest.mark.parametrize(("factory", "item"), [(list, list[int]), (int, int), (set, set[str])])
def test_a_defaultdict_keeps_a_factory_that_is_its_value_type(factory, item, caplog):
    groups = defaultdict(factory, a=factory())
    assert {read.default_factory for read in arrivals(groups, defaultdict[str, item])} == {factory}
    assert not caplog.records


def test_a_zone_from_dateutil_arrives_as_the_same_zone(caplog):
    start = datetime(2027, 3, 20, 9, tzinfo=tz.gettz("Europe/Berlin"))
    later = {(read + timedelta(days=14)).isoformat() for read in arrivals(start, datetime)}
    assert later == {"2027-04-03T09:00:00+02:00"}
    assert not caplog.records


@pytest.mark.central
def test_an_offset_with_seconds_keeps_its_instant_and_its_zone():
    old = datetime(1930, 3, 20, 9, tzinfo=ZoneInfo("Africa/Monrovia"))
    assert {repr(read) for read in arrivals(old, datetime)} == {repr(old)}
    assert repr(decode_value(*encode_value(old))) == repr(old)


@pytest.mark.parametrize(
    ("part", "part_kind", "setting"),
    [
        (deque([1, 2], maxlen=2), deque[int], "maxlen"),
        (defaultdict(lambda: 100, a=1), defaultdict[str, int], "default_factory"),
        (SPRING.replace(tzinfo=tz.tzstr("CET-1CEST,M3.5.0,M10.5.0/3")), datetime, "time zone"),
        (SPRING.replace(tzinfo=timezone(timedelta(seconds=30))), datetime, "time zone"),
        (Row(), Row, "relationship 'remarks'"),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
def test_a_setting_that_cannot_be_stored_refuses_an_input_and_otherwise_warns(
    part, part_kind, setting, caplog
):
    if part_kind is Row:
        part.remarks.append(Remark())
    for value, kind, _ in placed(part, part_kind):
        with pytest.raises(Unencodable, match=f"loses its {setting}"):
            encode_value(value, kind)
        caplog.clear()
        with WarningLog().applied():
            encode_result(value, kind, "step")
            encode_message(value)
        assert [f"loses its {setting}" in message for message in caplog.messages] == [True, True]


def test_a_naive_time_in_the_repeated_hour_is_sent_with_a_warning(caplog):
    repeated = datetime(2026, 10, 25, 2, 30, fold=1)  # noqa: DTZ001
    assert decode_value(*encode_value(repeated, datetime), datetime) == repeated
    assert caplog.messages == ["in an input, value loses its fold. Give it a time zone. [value_changed]"]


@dataclass
class Window:
    last: deque[int]

    def __post_init__(self):
        self.last = deque(self.last, maxlen=2)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (deque([1], maxlen=2), list[int]),
        (defaultdict(lambda: 100, a=1), dict[str, int]),
        (Window(deque([1])), Window),
        (SPRING.replace(tzinfo=tz.tzoffset(None, 3600)), datetime),
    ],
)
def test_a_setting_that_the_reader_does_not_need_or_sets_itself_is_no_loss(value, kind, caplog):
    assert decode_value(*encode_value(value, kind), kind) == decode_result(
        *encode_result(value, kind, "s"), kind
    )
    assert not caplog.records


def test_a_zone_from_dateutil_is_known_although_zoneinfo_searches_other_folders(monkeypatch):
    """The interpreters of conda have a time zone database of their own."""
    monkeypatch.setattr("zoneinfo.TZPATH", ("/elsewhere",))
    start = datetime(2027, 3, 20, 9, tzinfo=tz.gettz("Europe/Vilnius"))
    assert {read.tzinfo.key for read in arrivals(start, datetime)} == {"Europe/Vilnius"}
