"""Filling the template of a lock or a quota key from an input's JSON.

Submitters, rules and workers all use ``fill``, so they agree on the name. It only looks values up.

An integer or a UUID gets one spelling, because ``"07"`` and ``7`` are the same account to a Pydantic model.
Times and decimals have too many spellings, and are refused. A schedule or a failure hook has no submitter to
tell of a missing value, so its run is created and the worker reports that.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Literal
from uuid import UUID

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.contracts.ids import Name
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.declared_inputs import declared_signature, input_of
from flowfabric.core.payloads.input_bindings import UNBOUND, current_binding, misfit
from flowfabric.core.payloads.payload_marks import ARGUMENTS
lazy from flowfabric.contracts.declarations import HandlerDeclaration
lazy from flowfabric.contracts.key_templates import KeyTemplate, TemplateField, TemplateMember


def fill(template: KeyTemplate, payload: bytes, encoding: str | None, binding: InputBinding) -> str:
    """Return the name that a template gives for an input.

    Raises:
        InvalidInput: a field has no text or integer, or the result is no valid name.
    """
    arguments, name = _arguments(payload, encoding, binding), ""
    for field in template.fields:
        if (text := text_at(arguments, field.path)) is None:
            raise _refusal(template, f"needs a text or an integer for {field.name!r}; pass one")
        name += field.prefix + _usual_spelling(field, text)
    name += template.suffix
    try:
        name.encode()  # JSON can spell half of a surrogate pair, which no store can write.
        msgspec.convert(name, Name)
    except UnicodeError, msgspec.ValidationError:
        raise _refusal(
            template, f"must give 1 to {NAME_CHARS_MAX} characters without control characters"
        ) from None
    return name


def with_filled_templates(
    args: CreateExecutionArgs, declarations: Sequence[HandlerDeclaration], *, may_refuse: bool
) -> CreateExecutionArgs:
    """Give a submission by name the lock and the quota key that it lacks; see ``fill_declared``."""
    if DeclaredPart.POLICY not in args.declared_parts:
        return args
    newest = declarations[0]
    if args.lock is None and (
        lock := fill_declared(declarations, "lock_template", args, may_refuse=may_refuse)
    ):
        args = replace(args, lock=lock, is_handler_lock=True)
    if args.quota_key is not None or newest.quota_key_template is None:
        return args
    if not any(policy and policy.quota_policy_id for policy in (args.policy, newest.policy)):
        return args
    key = fill_declared(declarations, "quota_key_template", args, may_refuse=may_refuse)
    inherited = tuple(dict.fromkeys((*args.inherited_fields, "quota_key")))
    return replace(args, quota_key=key, needs_quota_key=key is None, inherited_fields=inherited)


def fill_declared(
    declarations: Sequence[HandlerDeclaration],
    option: Literal["lock_template", "quota_key_template"],
    args: CreateExecutionArgs,
    *,
    may_refuse: bool,
) -> str | None:
    """Fill the template of the newest declaration that accepts an input, or return None if that fails.

    Raises:
        InvalidInput: with ``may_refuse``, the input is readable but does not fill the template.
    """
    if not declarations or getattr(declarations[0], option) is None:
        return None
    given, accepted = input_of(args), args.input_binding or UNBOUND
    declaration = declarations[0]
    if len(declarations) > 1:
        fitting = (one for one in declarations if not misfit(declared_signature(one), accepted, given))
        declaration = next(fitting, declaration)
    if (template := getattr(declaration, option)) is None or coded_header(given.payload, given.encoding):
        return None
    binding = current_binding(declared_signature(declaration), accepted, given)
    try:
        return fill(template, given.payload, given.encoding, binding)
    except errors.InvalidInput:
        if may_refuse:
            raise
        return None


def text_at(value: Any, path: Sequence[TemplateMember]) -> str | None:
    """Return the text or the integer at a path of a JSON value, its default, or None if there is neither."""
    for member in path:
        if isinstance(value, dict):
            found = [value[key] for key in member.keys if key in value]
        elif isinstance(value, list) and member.position is not None:
            found = value[member.position :]
        else:
            return None
        if not found:
            return member.default
        value = found[0]
    return str(value) if type(value) in (str, int) else None


def _arguments(payload: bytes, encoding: str | None, binding: InputBinding) -> Any:
    """Return an input's arguments by name. An argument that is not JSON counts as null."""
    is_listed, value = encoding == ARGUMENTS or binding.lists_arguments, None
    if payload in (b"null", b"") and (is_listed or binding.is_optional):
        return {}
    with suppress(ValueError, RecursionError):
        value = json.loads(payload)
    if is_listed and not isinstance(value, list):
        return value
    return dict(zip(binding.positional, value if is_listed and value is not None else [value], strict=False))


def _usual_spelling(field: TemplateField, text: str) -> str:
    whole, _, fraction = text.strip().partition(".")
    if field.is_integer and not fraction.strip("0"):
        with suppress(ValueError):
            return str(int(whole))
    if field.is_uuid:
        with suppress(ValueError):
            return str(UUID(text))
    return text


def _refusal(template: KeyTemplate, problem: str) -> errors.InvalidInput:
    rule = f"the template {template.text!r} {problem}"
    return errors.InvalidInput(field="input", rule=rule, rule_is="problem")
