"""``Template``, and its resolution against a handler's parameters; see ``core.payloads.key_templates``.

A failure hook or a scheduled run whose input does not fill the template fails before its code runs. A
submission by name cannot pass a template, and a fixed name with a parameter's name in braces is refused. A
fixed or computed name that is an enumeration's member is what ``str()`` prints, not its value.
"""

import json
import string
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any
from uuid import UUID

from msgspec.structs import replace

from flowfabric.codec import Undecodable, Unencodable, encode_message
from flowfabric.codec.field_defaults import defaults_of
from flowfabric.codec.json_form import is_pydantic, is_root_model
from flowfabric.codec.type_shapes import Field, Form, Shape, shape_of
from flowfabric.contracts.ids import Name
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.key_templates import KeyTemplate, TemplateField, TemplateMember
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.core.payloads.key_templates import fill, text_at
from flowfabric.errors import InvalidInput
from flowfabric.handlers.fields import field_of
from flowfabric.handlers.parameters import Parameters
from flowfabric.util.arguments import refusal, require


@dataclass(frozen=True)
class Template:
    """The name of a lock or a quota key, with fields for a handler's arguments: ``"account/{account}"``.

    Unlike a function, it is published with the handler, so it also serves submitters without that code.

    Attributes:
        text: the name. A field is a parameter, or a path below one such as ``{order.customer}``, whose value
            is a text or an integer. ``{{`` and ``}}`` stand for braces.

    Raises:
        InvalidInput: a brace is unmatched, or a field has an index, a conversion or a format.
    """

    text: str

    def __post_init__(self) -> None:
        require(self.text, Name, "Template", f"1 to {NAME_CHARS_MAX} characters without control characters")
        with suppress(ValueError):
            if all(
                name is None or (all(name.split(".")) and not ({*"[]()"} & {*name} or spec or conversion))
                for _, name, spec, conversion in string.Formatter().parse(self.text)
            ):
                return
        rule = "a text with plain fields such as {account} or {order.customer}, and {{ or }} for a brace"
        raise refusal("Template", self.text, rule)


class TemplateKey:
    """A template, matched to a handler's parameters.

    Attributes:
        published: the form that the handler's declaration has.

    Raises:
        TypeError: a field names no parameter or stored field, or names a secret or an ambiguous value.
    """

    def __init__(self, option: str, template: Template, parameters: Parameters) -> None:
        fields, prefix = [], ""
        for literal, name, _, _ in string.Formatter().parse(template.text):
            prefix += literal
            if name is not None:
                try:
                    fields.append(_resolve(prefix, name, parameters))
                except (LookupError, NameError, Undecodable) as error:
                    raise TypeError(f"the {option} template cannot read {{{name}}}: {error}") from None
                prefix = ""
        self.published = KeyTemplate(text=template.text, fields=tuple(fields), suffix=prefix)
        self._parameters = parameters

    def key_of(
        self,
        payload: bytes,
        encoding: str | None,
        binding: InputBinding | None = None,
        *,
        has_begun: bool = False,
    ) -> str:
        """Fill the template from an encoded input.

        Raises:
            Undecodable: the input lacks a value because it does not fit the parameters.
            InvalidInput: it fits them, but does not fill the template.
        """
        try:
            return fill(self.published, payload, encoding, binding or self._parameters.binding)
        except InvalidInput:
            self._parameters.decode(payload, encoding, binding, has_begun=has_begun)
            raise


def _resolve(prefix: str, name: str, parameters: Parameters) -> TemplateField:
    parameter, *below = name.split(".")
    if parameter not in parameters.named:
        raise LookupError(f"use one of the handler's parameters: {', '.join(parameters.named) or 'none'}")
    path, classes = _path_below([shape_of(parameters.type_of(parameter))], below)
    if any(hasattr(one, "get_secret_value") for one in classes):
        raise LookupError("it is a secret, and the name is stored as readable text. Use an id instead")
    if not classes.isdisjoint((datetime, time, timedelta, Decimal)):
        raise LookupError("one value of its type has several spellings in JSON. Use a function")
    default = _as_json(parameters.fields.get(parameter, parameters.named[parameter]).default)
    aliases = (alias for alias, own in parameters.aliases.items() if own == parameter)
    return TemplateField(
        prefix=prefix,
        name=name,
        path=(TemplateMember(keys=(parameter, *aliases), default=text_at(default, path)), *path),
        is_integer=int in classes and classes <= {int, UUID},
        is_uuid=UUID in classes and classes <= {int, UUID},
    )


def _path_below(shapes: Iterable[Shape], names: list[str]) -> tuple[list[TemplateMember], set[Any]]:
    """Return the path to a member of a value that has one of these types, and that member's classes."""
    owners = [member for shape in shapes for member in shape.members if member.bare is not NoneType]
    if any(is_root_model(owner.origin) for owner in owners):
        return _path_below(
            (one.fields[0].shape if is_root_model(one.origin) else one for one in owners), names
        )
    if not names:
        return [], {owner.origin for owner in owners}
    name, keys, inner, defaults, positions = names[0], list[str](), list[Shape](), list[Any](), set[int]()
    for owner in owners:
        named = [one for one in owner.fields if one.name == name]
        field = next(iter(named or [one for one in owner.fields if name in _keys_of(owner, one)]), None)
        if field is not None:
            if any(one.key in _keys_of(owner, field) for one in owner.fields if one is not field):
                raise LookupError(f"an alias of {name!r} is the name of another field. Use a function")
            keys += _keys_of(owner, field)
            inner.append(field.shape)
            config = getattr(owner.origin, "__struct_config__", None)
            if owner.form is Form.TUPLE or (config and config.array_like):
                positions.add(owner.fields.index(field) + bool(config and config.tag is not None))
        elif owner.form in (Form.ANY, Form.MAPPING) or _config_of(owner).get("extra") == "allow":
            keys.append(name)
            inner.append(owner.arguments[1] if owner.form is Form.MAPPING else shape_of(Any))
        defaults.append(field and _default_of(owner, field))
    if not inner:
        known = ", ".join(field.name for owner in owners for field in owner.fields) or "none"
        raise LookupError(f"{name!r} is no stored field. Use one of these, or a function: {known}")
    path, classes = _path_below(inner, names[1:])
    has_generator = any(_config_of(owner).get("alias_generator") for owner in owners)
    has_plain_class = any(
        one.fields and not is_pydantic(one.origin) for shape in inner for one in shape.members
    )
    # The JSON does not say which class of a union it is, so they must agree.
    texts = {text_at(default, path) for default in defaults}
    member = TemplateMember(
        keys=tuple(dict.fromkeys(keys)),
        position=positions.pop() if len(positions) == 1 else None,
        default=texts.pop() if len(texts) == 1 else None,
    )
    if has_generator and has_plain_class:  # Its fields inherit aliases, so one that seems omitted may not be.
        path = [replace(one, default=None) for one in path]
    return [member, *path], classes


def _keys_of(owner: Shape, field: Field) -> tuple[str, ...]:
    """Return the JSON keys under which a field is read or written, in the order of precedence."""
    specifier = field_of(getattr(owner.origin, "__pydantic_fields__", {}).get(field.name))
    return (field.key,) if specifier is None else (*specifier.aliases, field.key, field.name)


def _config_of(owner: Shape) -> Any:
    return owner.origin.model_config if is_pydantic(owner.origin) else {}


def _default_of(owner: Shape, field: Field) -> Any:
    info = getattr(owner.origin, "__pydantic_fields__", {}).get(field.name)
    alias = getattr(info, "validation_alias", None)
    if any(hasattr(one, "path") for one in getattr(alias, "choices", [alias])):
        return None  # An `AliasPath` is not followed, so a field that seems omitted may not be.
    if owner.form is Form.RECORD:
        return json.loads(defaults_of(owner.origin).get(field.key, b"null"))
    return _as_json(getattr(owner.origin, "_field_defaults", {}).get(field.name))


def _as_json(default: Any) -> Any:
    """Return the JSON value of a default, or None if it has none."""
    try:
        return json.loads(encode_message([default])[0])[0]
    except Unencodable:
        return None
