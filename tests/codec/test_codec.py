"""Values to bytes and back."""

import enum
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from math import inf, isnan, nan
from typing import Annotated, Any, NamedTuple, TypedDict

import pytest
from msgspec import Struct
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    PlainValidator,
    SecretStr,
    computed_field,
)

from flowfabric.codec import Undecodable, Unencodable, decode_value, encode_value, require_size, require_type
from flowfabric.core.payloads.payload_marks import without_marks


@dataclass
class Point:
    x: int
    y: int


class Colour(enum.Enum):
    RED = "red"


class Shape(Struct, frozen=True):
    points: tuple[Point, ...]
    colour: Colour = Colour.RED


class Options(TypedDict, total=False):
    depth: int


class Model(BaseModel):
    name: str
    inner: list[Model] = []
    secret: SecretStr | None = None


class Holder(Struct):
    model: Model


class Span(NamedTuple):
    first: int
    last: int = 0


class Row(BaseModel):
    """What writes one name and reads another, as many clients of web services do."""

    model_config = ConfigDict(strict=True)
    user_name: str = Field(alias="userName")
    at: datetime | None = None
    score: float = 0.0
    cached: Any = Field(default=None, exclude=True)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def length(self) -> int:
        return len(self.user_name)


class Colourless:
    """It knows no equals, like most classes."""


class Painting(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    frame: Annotated[Colourless, PlainValidator(lambda _: Colourless()), PlainSerializer(lambda _: "none")]


@dataclass
class Message:
    to: str


@dataclass
class Letter(Message):
    street: str


@dataclass
class Joined:
    member: str


@dataclass
class Left:
    member: str
    why: str = ""


@dataclass
class Renamed:
    member: str


class Reply(BaseModel):
    text: str


class Stream:
    """What a client returns instead, if it is asked to: nothing that could be stored."""


@dataclass
class Guest:
    member: str | int


@dataclass
class Unreadable:
    stream: Stream


VALUES: list[tuple[Any, Any]] = [
    (Point(1, 2), Point),
    (Shape((Point(1, 2),)), Shape),
    ({"depth": 3}, Options),
    (Model(name="a", inner=[Model(name="b")]), Model),
    ([Model(name="a")], list[Model]),
    (Holder(Model(name="a")), Holder),
    (None, Point | None),
    (Point(1, 2), Point | None),
    (Model(name="a"), Model | None),
    ([1, "two", {"three": [4.5, None, True]}], Any),
    ("text ü", str),
    (7, int),
    (2**70, int),
    (None, None),
    (None, Any),
    (b"\x00\xff", bytes),
    (b"\x00\xff", bytes | None),
    (b"\x00\xff", Any),
    (b"\x00\xff", object),
    ({1: "a"}, dict[int, str]),
    (datetime(2026, 1, 2, tzinfo=UTC), datetime),
    (uuid.UUID(int=5), uuid.UUID),
    (Decimal("1.10"), Decimal),
    ({1, 2}, set[int]),
    ((1, "a"), tuple[int, str]),
    (Span(1, 2), Span),
    ({"raw": b"\x00\xff"}, dict[str, bytes]),
    (datetime(2026, 1, 2), datetime),  # noqa: DTZ001 - a time without a zone stays one
    ({"big": 2**70, "none": None}, Any),
    ([inf, -inf, None], Any),
    ({"peak": inf, "day": date(2026, 1, 2)}, dict[str, float | date]),
    (Row(userName="ana", at=datetime(2026, 1, 2, tzinfo=UTC), score=inf), Row),
    ([Row(userName="ana", at=datetime(2026, 1, 2, tzinfo=UTC))], list[Row]),
    (Letter("ana", "Elm Street 5"), Message),
    (Letter("ana", "Elm Street 5"), Message | None),
    (Message("ana"), Message),
    (Joined("ana"), Left | Joined),
    (Left("ana", "moved"), Joined | Left),
    (Left("ana"), Joined | Left),
    (Reply(text="yes"), Reply | Stream),
    (Reply(text="yes"), Point | Reply),
    (Guest("ana"), Joined | Guest),
    ([Letter("a", "b"), Message("a")], list[Message]),
    ({"to": Letter("a", "b")}, dict[str, Message]),
    ([Joined("ana"), Left("ana")], list[Joined | Left]),
]


@pytest.mark.parametrize(("value", "kind"), VALUES)
def test_a_value_survives_the_way_there_and_back(value: Any, kind: Any) -> None:
    data, encoding = encode_value(value, kind)
    assert (without_marks(data, encoding), encoding) == encode_value(value, labels_values=False)
    read = decode_value(data, encoding, kind)
    assert read == value
    assert type(read) is type(value)


def test_a_number_that_is_none_stays_one() -> None:
    for value, kind in ((nan, float), ({"mean": nan}, Any), (Row(userName="a", score=nan), Row)):
        read = decode_value(*encode_value(value, kind), kind)
        [score] = [read] if kind is float else [read["mean"]] if kind is Any else [read.score]
        assert isnan(score)
    assert str(decode_value(*encode_value(-0.0))) == "-0.0"


LOST: list[tuple[Any, Any, str]] = [
    (Model(name="a", secret=SecretStr("hunter2")), Model, "value.secret cannot be stored: a secret"),
    ([Model(name="a", secret=SecretStr("hunter2"))], Any, "value[0].secret cannot be stored: a secret"),
    (Row(userName="a", cached=5), Row, "value.cached would be lost"),
    ([Left("a", "b")], list[Joined], "value[0].why would be lost, because it is not read back as list["),
    ({"to": Left("a", "b")}, dict[str, Joined], "value['to'].why would be lost"),
    ([date(2026, 1, 2)], list[str | date], "a date would come back as a str"),
    ({1: "a", "1": "b"}, dict[str, str], "value would be lost"),
]


@pytest.mark.central
@pytest.mark.parametrize(
    ("value", "kind", "words"), LOST, ids=lambda one: one if isinstance(one, str) else ""
)
def test_a_value_that_would_not_round_trip_is_refused_and_not_shown(
    value: Any, kind: Any, words: str
) -> None:
    with pytest.raises(Unencodable) as refused:
        encode_value(value, kind)
    assert words in str(refused.value)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ({"x": 1, "y": 2, "z": 3}, Point),
        ({"name": "a"}, Model),
        ([1, 2], tuple[int, ...]),
        (1, float),
        (1, Any),
        (Painting(frame="none"), Painting),  # type: ignore[arg-type]
    ],
)
def test_a_reader_may_take_less_of_plain_data_or_other_types(value: Any, kind: Any) -> None:
    assert encode_value(value, kind) == encode_value(value)


@pytest.mark.parametrize(("value", "kind"), [("seven", int), ("text", bytes), (b"raw", int), (None, Point)])
def test_a_value_of_another_type_is_refused(value: Any, kind: Any) -> None:
    with pytest.raises(Undecodable):
        encode_value(value, kind)


@pytest.mark.parametrize(
    ("encoding", "data", "kind", "expected"),
    [
        ("binary", b"\x00\xff", bytes, b"\x00\xff"),
        ("binary", b'{"x":1,"y":2}', Point, Point(1, 2)),
        ("utf-8", b"text", str, "text"),
        ("application/json", b'"text"', str, "text"),
        ("protobuf", b"\x08\x01", Any, b"\x08\x01"),
        ("json", b'{"x":1}', bytes, b'{"x":1}'),
        ("json", b'{"x":1}', bytes | None, b'{"x":1}'),
        ("json", b'"aGk="', bytes, b"hi"),
        ("json", b"null", bytes | None, None),
        ("application/json", b'"aGk="', bytes, b'"aGk="'),
        ("application/json", b'{"x":1}', Any, {"x": 1}),
        ("utf-8", b'{"x":1}', Any, {"x": 1}),
        ("bytes", b'{"x":1}', Any, b'{"x":1}'),
        ("bytes", b'{"x":1,"y":2}', Point, Point(1, 2)),
        ("bytes", b"text", str, "text"),
        ("json", b"text", str, "text"),
        ("application/json", b'{"x":1}', str, '{"x":1}'),
    ],
)
def test_other_clients_may_name_an_encoding_as_they_like(
    encoding: str, data: bytes, kind: Any, expected: Any
) -> None:
    assert decode_value(data, encoding, kind) == expected


@pytest.mark.parametrize("kind", [Joined | Left, Reply | Stream, Stream | None, Any, None, dict[str, Any]])
def test_a_type_that_may_be_read_is_let_through(kind: Any) -> None:
    require_type(kind, "it")


def test_a_type_whose_parts_are_not_defined_yet_is_let_through() -> None:
    require_type(dataclass(type("Early", (), {"__annotations__": {"later": "Later"}})), "it")


@pytest.mark.parametrize(
    "kind",
    [
        Stream,
        Joined | Renamed,
        list[Joined | Renamed],
        list["Nowhere"],  # noqa: F821
        dict[str, Stream],
        SecretStr,
        Unreadable,
    ],
)
def test_a_type_that_can_never_be_read_is_refused(kind: Any) -> None:
    with pytest.raises(TypeError, match=r"the input of 'f' cannot be .*Values are stored as JSON"):
        require_type(kind, "the input of 'f'")


@pytest.mark.parametrize(
    ("data", "encoding", "kind", "words"),
    [
        (b"{}", "json", Point, "missing required field `x`"),
        (b"nonsense", "json", int, "not a valid int"),
        (b'"x"', "json", list[int], "list[int]: Expected `array`, got `str`"),
        (b"raw", "bytes", Point, "expected Point, got raw bytes"),
        (b"\x08\x01", "protobuf", int, "not a valid int (its encoding is called 'protobuf')"),
        (b"\xff", "json", str, "not a valid str"),
        (b"null", "json", str, "Expected `str`, got `null`"),
        (b'"\\ud800"', "json", str, "not a valid str"),
        (b"{}", "json", Point | Shape | Model, "not a valid"),
        (b"{}", "json", type("Plain", (), {}), "Plain cannot be read from JSON"),
        (b"[" * 100_000, "json", Any, "not a valid"),
        (b"{}", "json", Model, "name: Field required"),
    ],
)
def test_undecodable_data_is_refused_with_the_reason(
    data: bytes, encoding: str, kind: Any, words: str
) -> None:
    with pytest.raises(Undecodable) as refused:
        decode_value(data, encoding, kind)
    assert words in str(refused.value)


@pytest.mark.parametrize("kind", [Model, list[Model]])
def test_a_refused_model_does_not_show_the_values_it_was_given(kind: Any) -> None:
    data = b'{"name": {"password": "hunter2"}}'
    with pytest.raises(Undecodable) as refused:
        decode_value(data if kind is Model else b"[" + data + b"]", "json", kind)
    assert "name: Input should be a valid string" in str(refused.value)
    assert "hunter2" not in str(refused.value)
    assert refused.value.__cause__ is None


@pytest.mark.parametrize(
    "value", [object(), {"a": object()}, [lambda: 0], "\ud800", Exception("x"), {(1, 2): 3}]
)
def test_a_value_without_a_json_form_is_refused(value: Any) -> None:
    with pytest.raises(Unencodable, match="cannot be stored"):
        encode_value(value)


def test_bytes_above_the_limit_are_refused_with_both_numbers() -> None:
    require_size(b"12345", 5, "it")
    with pytest.raises(Unencodable, match="it has 6 bytes and the limit is 5"):
        require_size(b"123456", 5, "it")


def test_without_an_encoding_bytes_are_decoded_as_the_expected_type() -> None:
    assert decode_value(b"1", None, bytes) == b"1"
    assert decode_value(b"1", None, int) == 1


@pytest.mark.parametrize("values", [(0.07, 0.19), (Decimal(1), Decimal(2)), ((1, 2), (3, 4)), (1, "high")])
def test_the_refusal_of_an_enum_names_the_values_that_it_may_have(values: tuple[Any, Any]) -> None:
    rate = enum.Enum("rate", dict(zip(("LOW", "HIGH"), values, strict=True)))
    with pytest.raises(Unencodable, match="values must be of one type, str or int"):
        require_type(rate, "the input")
