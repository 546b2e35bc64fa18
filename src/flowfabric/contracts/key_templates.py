"""The published form of a ``Template``, from which a lock or a quota key is computed without the handler."""

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.ids import Name, Text


class TemplateMember(Value, omit_defaults=True):
    """One level of a field's path: an argument, or a member of the value before it."""

    keys: Annotated[tuple[Name, ...], Meta(max_length=64)]
    """The JSON keys that the member may have. The first that is present counts."""
    position: Annotated[int, Meta(ge=0, le=1_024)] | None = None
    """The member's position, if its class is written as an array."""
    default: Text | None = None
    """The text of the whole field if this member is omitted."""


class TemplateField(Value, omit_defaults=True):
    """A field of a template, such as ``order.customer``, with the text before it."""

    prefix: Text = ""
    name: Name
    path: Annotated[tuple[TemplateMember, ...], Meta(max_length=256)]
    is_integer: bool = False
    """Whether a text stands for an integer, and so gets that integer's usual spelling."""
    is_uuid: bool = False
    """Whether a text stands for a UUID, and so gets that UUID's usual spelling."""


class KeyTemplate(Value, omit_defaults=True):
    """A template whose fields are resolved against a handler's parameters."""

    text: Name
    """The template as it was written."""
    fields: Annotated[tuple[TemplateField, ...], Meta(max_length=256)] = ()
    suffix: Text = ""
    """The text after the last field."""
