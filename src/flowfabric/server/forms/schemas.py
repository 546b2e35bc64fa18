"""The subset of JSON Schema that forms understand. Any other schema gets a JSON field."""

from typing import Final

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from flowfabric.core.payloads.payload_schemas import ALIASES, COERCING, UNCHECKED

NULL: Final = "null"
REFERENCES_MAX: Final = 16
"""How many references and nested unions are followed for one field. References may be circular."""


class Limits(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    """The keywords against which a form validates a scalar."""

    type: str | list[str] = ""
    format: str = ""
    minimum: int | float | None = None
    maximum: int | float | None = None
    exclusive_minimum: int | float | None = None
    exclusive_maximum: int | float | None = None
    min_length: int | None = None
    max_length: int | None = None
    is_coercing: bool = msgspec.field(default=False, name=COERCING)


class Schema(Limits, frozen=True):
    """A schema. Its values are kept as JSON text, because decoding would round decimals."""

    ref: str = msgspec.field(default="", name="$ref")
    defs: dict[str, Schema] = msgspec.field(default_factory=dict, name="$defs")
    definitions: dict[str, Schema] = {}
    all_of: list[Schema] = []
    any_of: list[Schema] = []
    one_of: list[Schema] = []
    properties: dict[str, Schema] | None = None
    required: list[str] = []
    enum: list[Raw] = []
    const: Raw = Raw()
    default: Raw = Raw()
    title: str = ""
    description: str = ""
    pattern: str = ""
    content_encoding: str = ""
    write_only: bool = False
    aliases: dict[str, str] = msgspec.field(default_factory=dict, name=ALIASES)
    is_unchecked: bool = msgspec.field(default=False, name=UNCHECKED)

    @property
    def choices(self) -> list[str]:
        """The JSON text of each allowed value, or an empty list if the values are not listed."""
        return [bytes(value).decode() for value in (*self.enum, self.const) if value]


def parse_schema(text: str) -> Schema:
    """Parse a schema. One that is malformed or unsupported is treated as allowing any value."""
    try:
        return msgspec.json.decode(text, type=Schema)
    except msgspec.DecodeError, RecursionError:
        return Schema()


def resolve(root: Schema, schema: Schema) -> tuple[Schema, bool]:
    """Reduce references and unions to the schema of one type, and return it with whether null is allowed.

    A union of different types, other than ``int | float``, is reduced to a schema without a type.
    """
    pending, options = [schema], []
    description, is_unchecked = "", root.is_unchecked
    for _ in range(REFERENCES_MAX):
        if not pending:
            break
        part = pending.pop(0)
        description, is_unchecked = description or part.description, is_unchecked or part.is_unchecked
        if part.ref:
            name = part.ref.rpartition("/")[2]
            pending.append(root.defs.get(name) or root.definitions.get(name) or Schema())
        elif isinstance(part.type, list) and part.properties is None:
            pending += [replace(part, type=name) for name in part.type]
        elif not part.type and (part.any_of or part.one_of or len(part.all_of) == 1):
            pending += part.any_of or part.one_of or part.all_of
        else:
            options.append(part)
    is_nullable = any(NULL in option.type or NULL in option.choices for option in options)
    options = [option for option in options if option.type != NULL]
    by_type = {(str(option.type), option.format): option for option in options}
    if pending or not options:
        resolved = Schema()
    elif all(option.choices for option in options):
        resolved = Schema(enum=[Raw(text) for option in options for text in option.choices if text != NULL])
    elif len(options) == 1:
        resolved = options[0]
    elif by_type.keys() == {("number", ""), ("string", "decimal")}:
        # This is Pydantic's Decimal, whose bounds are on the number.
        resolved = replace(by_type["number", ""], type="string", format="decimal")
    elif by_type.keys() == {("integer", ""), ("number", "")}:
        # The two types may have different bounds, which the engine checks.
        resolved = Schema(type="number")
    else:
        resolved = Schema()
    flags = {"is_coercing": root.is_coercing, "is_unchecked": is_unchecked}
    return replace(resolved, description=description, **flags), is_nullable
