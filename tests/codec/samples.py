"""Values of real libraries and of awkward types, each with the annotation that a user would give it."""

import collections
import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from math import inf
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, TypedDict, TypeVar
from uuid import UUID, uuid4

import msgspec
import numpy as np
import pydantic
from django.utils.safestring import SafeString
from langchain_core.messages import AIMessage, AnyMessage, BaseMessage, HumanMessage, ToolMessage
from openai.types.chat import ChatCompletion, ChatCompletionMessageParam
from pydantic import BaseModel, Field
from pydantic_ai import RequestUsage
from pydantic_ai import messages as ai

T = TypeVar("T")
Parts = dict[str, "Parts"] | list["Parts"] | int


class Address(BaseModel):
    street: str | None = None
    town: str = "Bonn"


class Change(BaseModel):
    title: str | None = None
    note: str | None = None
    address: Address | None = None
    request: UUID = Field(default_factory=uuid4)


@dataclass
class Batch:
    changes: dict[int, Change]
    folder: Path = Path()


@dataclass
class Event:
    pass


@dataclass
class Charged(Event):
    cents: int


@dataclass
class Refunded(Event):
    cents: int


@dataclass
class Sum(Event):
    terms: list[Event]


@dataclass
class Page(Generic[T]):
    items: list[T]


class Conversation(BaseModel):
    messages: list[BaseMessage]
    topic: str = ""


@dataclass
class Turn:
    history: list[ai.ModelMessage]


class Stamp(datetime):
    """A subclass of a plain type, like pandas' Timestamp."""


@dataclass
class Link:
    url: pydantic.HttpUrl
    host: ipaddress.IPv4Address


def completion(finish_reason: str) -> ChatCompletion:
    """An answer as the client builds it: without validation."""
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    message = {"role": "assistant", "content": "hi", "tool_calls": [call], "reasoning": "none"}
    choice = {"index": 0, "finish_reason": finish_reason, "message": message}
    return ChatCompletion.construct(id="c", choices=[choice], created=1, model="m", object="chat.completion")


CHAT = [
    HumanMessage("hi"),
    AIMessage("", tool_calls=[{"name": "f", "args": {"a": 1}, "id": "1"}]),
    ToolMessage("done", tool_call_id="1"),
]
OPENAI_CHAT = [
    {"role": "user", "content": [{"type": "text", "text": "hi", "cache_control": {"type": "ephemeral"}}]},
    {
        "role": "assistant",
        "tool_calls": [{"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}],
    },
    {"role": "tool", "content": "done", "tool_call_id": "1"},
]
HISTORY = [
    ai.ModelRequest(
        [ai.UserPromptPart(["look", ai.BinaryContent(b"\xff\xfe", media_type="application/pdf")])]
    ),
    ai.ModelResponse(
        [ai.ThinkingPart("hm"), ai.TextPart("hi"), ai.ToolCallPart("f", {"a": 1}, "1")],
        usage=RequestUsage(input_tokens=3, audio_seconds=0.5),
    ),
    ai.ModelRequest([ai.ToolReturnPart("f", {"b": 2}, "1")]),
]

SELF_DESCRIBING: dict[str, tuple[Any, Any]] = {
    "patch": (Change(note=None, address=Address(street="Elm")), Change),
    "patches": (Batch({2: Change(title='"a": {'), 1: Change(note="b")}, Path("/srv")), Batch),
    "path": (Path("/srv/a.txt"), Path),
    "paths as keys": ({Path("a"): [Path("b"), 1]}, dict[Path, list[Path | int]]),
    "safe string": (SafeString("<b>"), SafeString),
    "numpy": (
        (np.float64(inf), np.float32(0.1), np.int64(7), np.bool_(1), np.str_("a")),
        tuple[np.float64, np.float32, np.int64, np.bool_, np.str_],
    ),
    "numpy mean": (np.mean([1, 2]), np.floating[Any]),
    "numpy date": (np.datetime64("2026-01-02T03:04:05.000000006"), np.datetime64),
    "datetime subclass": (Stamp(2026, 1, 2, tzinfo=UTC), Stamp),
    "pydantic scalar": (Link(pydantic.HttpUrl("https://a.example/"), ipaddress.IPv4Address(1)), Link),
    "collections": (
        (collections.deque([Decimal("1.10")]), collections.Counter("aab"), [1]),
        tuple[collections.deque[Decimal], collections.Counter[str], Iterable[int]],
    ),
    "recursive alias": ({"frame": 1, "wheel": {"spokes": [16, 16]}}, Parts),
    "json value": ({"a": [1, 1.5, None, True]}, pydantic.JsonValue),
    "generic": (Page([Address(), Charged(1)]), Page[Address | Charged]),
    "langchain": (CHAT, list[BaseMessage]),
    "langchain union": (CHAT, list[AnyMessage]),
    "langchain message": (CHAT[0], BaseMessage),
    "openai messages": (OPENAI_CHAT, list[ChatCompletionMessageParam]),
    "openai answer": (completion("stop"), ChatCompletion),
    "pydantic ai": (HISTORY, list[ai.ModelMessage]),
    "pydantic ai response": (HISTORY[1], ai.ModelResponse),
    "pydantic ai in a dataclass": (Turn(HISTORY), Turn),
}
"""These arrive even if the sender does not know the reader's type."""

TYPED: dict[str, tuple[Any, Any]] = {
    **SELF_DESCRIBING,
    "siblings": ([Refunded(1), Charged(1), Event(), Sum([Sum([Refunded(2)])])], list[Event]),
    "class or dict": ([{"cents": 1}, Charged(1)], list[dict | Charged]),
    "subclasses in a model": (Conversation(messages=CHAT), Conversation),
}


class Price(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]
    receipt: pydantic.Base64Str = "YQ=="
    day: datetime


class Answer(BaseModel):
    reason: Literal["stop"]
    text: str


class Tags(pydantic.RootModel[list[int]]):
    pass


@dataclass
class Doubled:
    cents: int
    label: str = field(init=False)

    def __post_init__(self):
        self.cents *= 2
        self.label = f"{self.cents} cents"


class Limited(msgspec.Struct, rename="camel"):
    line_count: Annotated[int, msgspec.Meta(ge=1)]


class Scan(BaseModel):
    pdf: bytes
    name: str = ""


class Row(TypedDict):
    name: str


UNVALIDATED: dict[str, tuple[Any, Any]] = {
    "new word": (completion("eos"), ChatCompletion),
    "new word in a union": ([completion("eos"), None], list[ChatCompletion | Address | None]),
    "missing field": (Answer.model_construct(reason="stop"), Answer),
    "validator that converts": (Price(cents=1, receipt="Yg==", day=datetime(2026, 1, 2, tzinfo=UTC)), Price),
    "root model": (Tags.model_construct(["a"]), Tags),
    "bytes in a model": ([Scan(pdf=b"\xff"), Scan(pdf=b"text"), Address()], list[Scan | Address]),
    "post init": (Doubled(1), Doubled),
    "wrong field": (Page([Refunded(1.5), "x"]), Page[Event]),
    "constraint": (Limited(0), Limited),
    "extra key": ({"name": "a", "age": 3}, Row),
    "none": ({"a": None}, dict[str, str]),
    "another type": ("text", int),
    "plain data for a class": ({"cents": "many"}, Charged),
    "bytes for text": (b"\xff", str),
}
"""These are refused as inputs, or would change. As results they are kept."""


def picture(value: Any) -> Any:
    """What must not change: the parts of a value, their classes, and which fields of a model were set."""
    if isinstance(value, BaseModel):
        return type(value), picture(vars(value)), value.model_extra, sorted(value.model_fields_set)
    if isinstance(value, dict):
        return type(value), {key: picture(part) for key, part in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value), list(map(picture, value))
    if hasattr(value, "__dataclass_fields__"):
        return type(value), {name: picture(getattr(value, name)) for name in value.__dataclass_fields__}
    return type(value), value
