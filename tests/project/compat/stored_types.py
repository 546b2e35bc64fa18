"""The types of stored data, as their encoded form shows them, and their differences between two versions.

``python -m tests.project.compat.stored_types`` prints the description. Classes and attributes may be renamed
freely, as long as the stored names, positions, defaults and values stay. The last release never reads what
today's code writes, so a new record kind, value or alternative is no difference.
"""

import importlib
import json
import re
import sys
import typing

import msgspec
from msgspec import inspect as types

from flowfabric.core.records import RECORD_TYPES
from tests.project.compat.surface import sources, value_text

OUTSIDE_RECORDS = {
    "event": ("Event", "family"),
    "frame": ("_StoredFrame", None),
    "log record": ("StoredLogRecord", None),
    "blob sweep": ("LastSweep", None),
    "Django task": ("TaskArguments", None),
    "agent's token": ("_Token", None),
    "coded payload": ("Header", None),
    "coded parts": ("Parts", None),
    "journal order": ("Splice", None),
    "journal question": ("Asked", None),
    "journal reservation": ("BlockState", None),
    "journal call": ("Recorded", None),
    "journal decoded value": ("Decoded", None),
    "journal left step": ("LeftStep", None),
    "journal ending": ("LastEvents", None),
    "journal fatal error": ("FatalError", None),
    "journal waitpoint": ("PublishedWaitpoint", None),
    "journal failure": ("StepFailure", None),
    "journal exception": ("StoredObject", None),
    "journal response": ("Recording", "status"),
    **{f"journal {name}": (name, None) for name in ("Leftover", "FailedCall", "FailedAttempt")},
    **{f"journal {name}": (name, None) for name in ("Measurement", "Rehearsed", "Choice")},
    **{f"journal {name}": (name, None) for name in ("Carried", "CleanupCall")},
}
"""The structs that are stored as bytes: the class's name, and a field that tells it from its namesakes.

After renaming such a class, write both names, as in ``Old|New``.
"""

HANDLED = {
    "stored record bulk request keep_journal: default None instead of False": "a command omits no default",
    "stored record worker reads_stored_retention: gone": "it only told the workers of 0.2.0 from later ones",
}
"""The differences from the last release that lose no data, each with the reason."""


def describe_all():
    """Return the stored types: ``roots`` by kind, and the ``structs`` to which they refer."""
    for module, source in sources().items():
        if re.search(r"(?m)^ +KIND\b", source):  # a record type registers itself when it is imported
            importlib.import_module(module)
    roots = {f"record {kind}": record for kind, record in RECORD_TYPES.items()}
    for label, (name, field) in OUTSIDE_RECORDS.items():
        for module, source in sources().items():
            if match := re.search(rf"(?m)^class ({name})\((msgspec\.Struct|\w+[,)])", source):
                found = getattr(importlib.import_module(module), match[1])
                is_data = issubclass(found, msgspec.Struct) or typing.is_typeddict(found)
                if is_data and (field is None or field in found.__struct_fields__):
                    roots[label] = found
    structs = {}
    described = {label: describe(types.type_info(kind), structs) for label, kind in roots.items()}
    return {"roots": described, "structs": structs}


def describe(info, structs):
    """Return a type's alternatives by name. Each has its ``parts``, or the name of a ``struct``."""
    match info:
        case types.Metadata():
            return describe(info.type, structs)
        case types.UnionType():
            return {name: one for member in info.types for name, one in describe(member, structs).items()}
        case types.EnumType():
            return {repr(member.value): {} for member in info.cls}
        case types.LiteralType():
            return {repr(value): {} for value in info.values}
        case types.StructType() | types.NamedTupleType() | types.DataclassType() | types.TypedDictType():
            tag = getattr(info, "tag", None)
            is_array = getattr(info, "array_like", isinstance(info, types.NamedTupleType))
            name = f"{info.cls.__module__}.{info.cls.__qualname__}"
            if name not in structs:
                fields = structs[name] = {}
                for position, field in enumerate(info.fields):
                    fields[f"[{position}]" if is_array else field.encode_name] = describe_field(
                        field, structs
                    )
            return {("row" if is_array else "object") + (f" {tag}" if tag else ""): {"struct": name}}
        case types.DictType():
            return {"map": {"parts": [describe(info.key_type, structs), describe(info.value_type, structs)]}}
        case types.TupleType():
            return {
                f"tuple of {len(info.item_types)}": {
                    "parts": [describe(one, structs) for one in info.item_types]
                }
            }
        case types.CollectionType():
            return {"array": {"parts": [describe(info.item_type, structs)]}}
    return {type(info).__name__.removesuffix("Type").lower(): {}}


def describe_field(field, structs):
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return {
        "attribute": field.name,
        "default": None if field.required else value_text(msgspec.to_builtins(default, enc_hook=repr)),
        "type": describe(field.type, structs),
    }


def unhandled(old, new):
    """Return the differences that ``HANDLED`` does not list, and its entries that match none."""
    found = changes(old, new)
    stale = [f"{line}: listed in HANDLED, but no difference" for line in HANDLED if line not in found]
    return [line for line in found if line not in HANDLED] + stale


def changes(old, new):
    """Return the differences that could keep today's code from reading the release's data."""
    comparison, before, after = Comparison(old["structs"], new["structs"]), old["roots"], new["roots"]
    found = [f"stored {label}: gone" for label in before.keys() - after]
    for label in filter(after.__contains__, before):
        found += comparison.types(f"stored {label}", before[label], after[label])
    return sorted(found)


class Comparison:
    """Compares the types of two versions. A struct is compared once, at the first place that uses it."""

    def __init__(self, old_structs, new_structs):
        self.old_structs, self.new_structs, self.compared = old_structs, new_structs, set()

    def types(self, place, old, new):
        yield from (f"{place}: no longer takes {name}" for name in old.keys() - new)
        for name in sorted(old.keys() & new):
            for parts in zip(old[name].get("parts", ()), new[name].get("parts", ()), strict=True):
                yield from self.types(place, *parts)
            pair = old[name].get("struct"), new[name].get("struct")
            if pair[0] and pair not in self.compared:
                self.compared.add(pair)
                tagged = f"{place} {name.partition(' ')[2]}".rstrip()
                yield from self.fields(tagged, self.old_structs[pair[0]], self.new_structs[pair[1]])

    def fields(self, place, old, new):
        stored_names = {field["attribute"]: name for name, field in new.items()}
        for name, field in old.items():
            inner = f"{place} {field['attribute']}"
            if (now := stored_names.get(field["attribute"], name)) != name:
                yield f"{inner}: stored as {now!r} instead of {name!r}"
            elif name not in new:
                yield f"{inner}: gone"
            else:
                if field["default"] != new[name]["default"]:
                    yield f"{inner}: default {new[name]['default']} instead of {field['default']}"
                yield from self.types(inner, field["type"], new[name]["type"])
        for name in new.keys() - old:
            if new[name]["default"] is None:
                yield f"{place} {new[name]['attribute']}: new, and required"


if __name__ == "__main__":
    json.dump(describe_all(), sys.stdout)
