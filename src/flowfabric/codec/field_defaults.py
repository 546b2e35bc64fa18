"""The fixed defaults of a record class's fields. No default factory of the user's is called."""

import dataclasses
import sys
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from flowfabric.codec import Unencodable, encode_message
from flowfabric.codec.json_form import (
    field_keys,
    is_pydantic,
)
from flowfabric.codec.recorded import EMPTY_FACTORIES
from flowfabric.core.payloads.payload_marks import without_marks


@lru_cache(256)
def defaults_of(kind: Any) -> dict[str, bytes]:
    """Return the JSON of a record class's defaults, by the fields' JSON keys."""
    if is_pydantic(kind):
        fields = {name: field for name, field in kind.model_fields.items() if not field.is_required()}
    elif issubclass(kind, msgspec.Struct):
        fields = {field.name: field for field in msgspec.structs.fields(kind)}
    else:
        listed = (
            dataclasses.fields(kind)
            if dataclasses.is_dataclass(kind)
            else getattr(kind, "__attrs_attrs__", ())
        )
        fields = {field.name: field for field in listed}
    keys, defaults = field_keys(kind) or {}, {}
    missing = dataclasses.MISSING, msgspec.NODEFAULT, getattr(sys.modules.get("attr"), "NOTHING", ...)
    for name, field in fields.items():
        # An attrs field has its factory inside its default.
        factory = getattr(field, "default_factory", getattr(field.default, "factory", None))
        is_fixed = factory in (None, *missing) and not any(field.default is one for one in missing)
        if is_fixed or factory in EMPTY_FACTORIES:
            with suppress(Unencodable):
                default = field.default if is_fixed else factory()  # type: ignore[misc]
                defaults[keys[name]] = without_marks(*encode_message([default])).strip()[1:-1]
    return defaults
