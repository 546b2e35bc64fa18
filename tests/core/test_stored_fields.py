"""A stored field keeps its name when its attribute is renamed, or older records would lose its value.

``stored_fields.txt`` has a line for each kind of record. Add a field's name there when it is first released.
"""

from pathlib import Path

import pytest
from msgspec import inspect

from flowfabric.core.records.base import RECORD_TYPES

LINES = Path(__file__).with_name("stored_fields.txt").read_text("utf-8").splitlines()
RELEASED = {kind: set(names) for kind, *names in map(str.split, LINES)}


def stored_names(described, seen):
    """Yield the stored field names of a type, and of the types inside it."""
    if isinstance(described, inspect.StructType):
        if described.cls not in seen:
            seen.add(described.cls)
            for field in described.fields:
                if not described.array_like:
                    yield field.encode_name
                yield from stored_names(field.type, seen)
        return
    inner = [getattr(described, name, None) for name in ("type", "item_type", "value_type")]
    for one in filter(
        None, (*inner, *getattr(described, "types", ()), *getattr(described, "item_types", ()))
    ):
        yield from stored_names(one, seen)


@pytest.mark.parametrize("kind", RELEASED)
def test_a_record_keeps_its_released_field_names(kind):
    assert RELEASED[kind] - set(stored_names(inspect.type_info(RECORD_TYPES[kind]), set())) == set()
