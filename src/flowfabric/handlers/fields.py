"""Field specifiers in a signature, such as Pydantic's ``Field``, read as a default, aliases and metadata.

A specifier is a parameter's default or a part of its ``Annotated`` metadata. The libraries are recognised
without importing them, because they are optional.
"""

import copy
import dataclasses
import inspect
import sys
from collections.abc import Callable, Hashable, Iterable, Mapping
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.codec.constraints import (
    Converter,
    expanded_metadata,
    is_old_pydantic_field,
    is_pydantic_field,
)
from flowfabric.codec.recorded import EMPTY_FACTORIES

_EMPTY: Final = inspect.Parameter.empty
_MSGSPEC_FIELD: Final = type(msgspec.field())


class Field(NamedTuple):
    """What a specifier says about a parameter."""

    default: Any = _EMPTY
    factory: Callable[[Mapping[str, Any]], Any] | None = None
    """A function that computes the default from the other arguments."""
    aliases: tuple[str, ...] = ()
    metadata: tuple[Any, ...] = ()
    """The constraints and validators."""
    validates_default: bool = False

    @property
    def has_default(self) -> bool:
        """Whether the argument may be omitted."""
        return self.default is not _EMPTY or self.factory is not None

    def default_for(self, arguments: Mapping[str, Any]) -> Any:
        """Return the value of the omitted argument, which no other run shares."""
        if self.factory is not None:
            return self.factory(arguments)
        return self.default if isinstance(self.default, Hashable) else copy.deepcopy(self.default)


def field_of(specifier: Any) -> Field | None:
    """Read a specifier of Pydantic, FastAPI, ``dataclasses``, msgspec or attrs. Return None for any other."""
    if is_pydantic_field(specifier):
        return _pydantic_field(specifier)
    if is_old_pydantic_field(specifier):
        missing = sys.modules[type(specifier).__module__].__dict__.get("Undefined")
        default = missing if specifier.default is ... else specifier.default
        return _field(default, specifier.default_factory, missing)._replace(
            aliases=(specifier.alias,) if specifier.alias else (), metadata=expanded_metadata([specifier])
        )
    if isinstance(specifier, dataclasses.Field):
        return _field(specifier.default, specifier.default_factory, dataclasses.MISSING)
    if isinstance(specifier, _MSGSPEC_FIELD):
        field = _field(specifier.default, specifier.default_factory, msgspec.NODEFAULT)
        return field._replace(aliases=(specifier.name,) if specifier.name else ())
    if (attr := sys.modules.get("attr")) is not None:
        if isinstance(specifier, attr.Factory):
            return _attrs_field(attr, attr.ib(default=specifier))
        if isinstance(specifier, type(attr.ib())):
            return _attrs_field(attr, specifier)
    return None


def merged(fields: Iterable[Field]) -> Field:
    """Return the default of the last field that has one, with the aliases of all fields."""
    result = Field()
    for field in fields:
        result = (field if field.has_default else result)._replace(
            aliases=result.aliases + field.aliases,
            validates_default=result.validates_default or field.validates_default,
        )
    return result


def _field(default: Any, factory: Any, missing: object) -> Field:
    if factory in EMPTY_FACTORIES:
        return Field(default=factory())
    if factory is not missing and factory is not None:
        return Field(factory=lambda _: factory())
    return Field(default=_EMPTY if default is missing else default)


def _pydantic_field(info: Any) -> Field:
    field = _field(info.default, info.default_factory, sys.modules["pydantic_core"].PydanticUndefined)
    if field.factory is not None:
        field = Field(
            factory=lambda others: info.get_default(call_default_factory=True, validated_data=dict(others))
        )
    alias = info.alias if info.validation_alias is None else info.validation_alias
    return field._replace(
        # An `AliasPath` names no argument, so an input that follows it is refused.
        aliases=tuple(one for one in getattr(alias, "choices", [alias]) if isinstance(one, str)),
        metadata=expanded_metadata([info]),
        validates_default=bool(info.validate_default),
    )


def _attrs_field(attr: Any, specifier: Any) -> Field:
    # attrs has no public way to read a field outside a class, and its validators take an instance.
    [own] = attr.fields(attr.make_class("Arguments", {"argument": specifier}))
    if not isinstance(own.default, attr.Factory):
        field = _field(own.default, None, attr.NOTHING)
    elif own.default.takes_self:
        field = Field(factory=lambda others: own.default.factory(SimpleNamespace(**others)))
    else:
        field = _field(None, own.default.factory, None)
    kind = attr.make_class(
        "Arguments", {"argument": attr.ib(converter=own.converter, validator=own.validator)}
    )
    has_code = own.converter is not None or own.validator is not None
    return field._replace(
        aliases=() if own.alias == "argument" else (own.alias,),
        metadata=(Converter(lambda value: kind(value).argument),) if has_code else (),
        validates_default=has_code,
    )
