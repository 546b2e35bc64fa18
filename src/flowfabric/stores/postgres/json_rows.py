"""Wrapping of statements so that their parameters and rows are each transferred as one JSON string.

The application's connection may have custom codecs, loaders and row factories for any type, so only text is
sent through it. A statement takes all its parameters as one JSON array, and returns its rows as another.
Bytes are encoded as Base64, and so is the array of rows, since the client encoding may lack its characters.
"""

import base64
import json
import re
from collections.abc import Sequence
from typing import Any, Final

import msgspec

_PLACEHOLDER: Final = re.compile(r"\$(\d+)")
_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]+")

TEXTS: Final = "text[]"
TEXT: Final = "text"
DATA: Final = "bytea"
BIGINT: Final = "bigint"

_READERS: Final = {
    TEXTS: "ARRAY(SELECT jsonb_array_elements_text({0}))",
    TEXT: "({0} #>> '{{}}')",
    BIGINT: "({0} #>> '{{}}')::bigint",
    DATA: "decode({0} #>> '{{}}', 'base64')",
}
"""For each SQL type, the expression that converts an element of the JSON parameter array to that type."""

_WRITERS: Final = {"data": "encode(data, 'base64')", "conflicts": "to_jsonb(conflicts)"}
"""The SQL expressions for the result columns that need converting to JSON."""

_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(list[list[Any]]).decode


def as_json_statement(sql: str, types: Sequence[str], columns: Sequence[str]) -> str:
    """Wrap a statement to take all parameters in one ``%s`` placeholder and return all rows as one text.

    Args:
        sql: a statement with the placeholders ``$1``, ``$2`` and so on.
        types: the SQL type of each placeholder.
        columns: names for the result columns. A column named ``data`` holds bytes.
    """
    with_values = _PLACEHOLDER.sub(lambda match: _read(int(match[1]) - 1, types), sql)
    names = ", ".join(columns)
    row = ", ".join(_WRITERS.get(column, column) for column in columns)
    return (
        f"WITH given AS MATERIALIZED (SELECT %s::text::jsonb AS a), found ({names}) AS ({with_values}) "
        f"SELECT encode(convert_to(coalesce(jsonb_agg(jsonb_build_array({row})), '[]')::text, 'UTF8'), "
        "'base64') FROM found"
    )


def _read(index: int, types: Sequence[str]) -> str:
    return _READERS[types[index]].format(f"(SELECT a->{index} FROM given)")


def values_as_text(values: object) -> str:
    """Encode a statement's parameters as one JSON string, in ASCII, which every client encoding can send."""
    text = _encode(values).decode()
    return text if text.isascii() else _NOT_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)


def rows_of_text(text: str, data_column: int | None = None) -> list[list[Any]]:
    """Decode the result of ``as_json_statement``, and the column at index ``data_column`` from Base64."""
    rows = _decode(base64.b64decode(text))
    if data_column is not None:
        for row in rows:
            row[data_column] = None if row[data_column] is None else base64.b64decode(row[data_column])
    return rows
