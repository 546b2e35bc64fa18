"""The fields of dataclasses that are described with Pydantic's ``Field``.

msgspec builds a dataclass without calling its constructor, and takes a ``Field`` for the default itself. Such
a class is therefore decoded field by field, and completed here. Its validators are not run, as for any
dataclass: a sender's instance has passed them already, and they may change a value each time.
"""

import functools
from collections.abc import Mapping
from typing import Annotated, Any

from flowfabric.codec.constraints import Constraints, is_pydantic_field


def described_fields(kind: Any) -> dict[str, Any]:
    """Return the ``Field`` of each field of a dataclass that has one as its default, or has constraints."""
    own = getattr(kind, "__dataclass_fields__", {})
    collected = getattr(kind, "__pydantic_fields__", {})
    return {
        name: collected.get(name, field.default)
        for name, field in own.items()
        if is_pydantic_field(field.default) or (name in collected and collected[name].metadata)
    }


def with_field_names(kind: Any, members: dict[str, bytes]) -> dict[str, bytes]:
    """Return the members of a JSON object, with those that were sent under an alias also under their name."""
    aliased: dict[str, bytes] = {}
    for name, info in described_fields(kind).items():
        for alias in getattr(info.validation_alias, "choices", [info.validation_alias]):
            if isinstance(alias, str) and alias in members:
                aliased.setdefault(name, members[alias])
    return aliased | members


def completed(kind: Any, values: Mapping[str, Any], *, is_validated: bool) -> dict[str, Any]:
    """Check the decoded fields against their constraints, and add the defaults of the described fields.

    Raises:
        ValueError: a field is missing, or violates a constraint.
    """
    whole = dict(values)
    for name, info in described_fields(kind).items():
        if name not in values:
            if info.is_required():
                raise ValueError(f"the required field {name!r} is missing")
            whole[name] = info.get_default(call_default_factory=True, validated_data=dict(whole))
        elif is_validated and not (constraints := _constraints_of(kind, name)).runs_code:
            try:
                constraints.apply(values[name])
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
    return whole


@functools.lru_cache(1_024)
def _constraints_of(kind: Any, name: str) -> Constraints:
    return Constraints(Annotated[Any, None, *described_fields(kind)[name].metadata])
