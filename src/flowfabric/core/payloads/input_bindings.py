"""Input bindings: the one place that decides which parameters an input fills.

``new_binding`` reads an input when it is accepted, and the result is stored with the execution.
``current_binding`` maps that result to the parameters of the deployed handler. Both work on a ``Signature``,
so that a submitter, the engine and a worker agree. Neither changes the input's bytes, which digests cover.
"""

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from flowfabric.contracts.inputs import InputBinding
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.payload_marks import ARGUMENTS, embedded, without_class_tags
from flowfabric.core.payloads.payload_schemas import field_names, input_misfit

UNBOUND: Final = InputBinding(is_checked=False)
"""The binding of an input whose handler has not published its parameters yet."""
NO_INPUT: Final = (b"null", b"", b"{}")
"""The payloads that list no arguments."""
TAKES_NO_INPUT: Final = "it has no parameters. Give it one, or submit no input"
"""The problem of any other payload for a handler without parameters."""


class Signature(NamedTuple):
    """A handler's parameters, as its declaration describes them."""

    binding: InputBinding
    input_schema: str
    arguments_schema: str

    @property
    def names(self) -> set[str]:
        """The names and aliases of the parameters."""
        return {*self.binding.names, *field_names(self.arguments_schema)}


class Input(NamedTuple):
    """An encoded input, with the name of its parameter if it was given by name."""

    payload: bytes
    encoding: str | None
    name: str = ""


def new_binding(signature: Signature, given: Input) -> InputBinding:
    """Return the binding of a new input. An object that cannot be the first argument may name arguments."""
    own = signature.binding
    if coded_header(given.payload, given.encoding):
        return replace(own, is_checked=False)
    # A worker of format 4 declares no parameters, and would not read the object by name.
    if own.lists_arguments or not own.positional or not _names_arguments(signature, given):
        return own
    # A class ignores unknown members, so it would take the object and drop all of it.
    fields = field_names(signature.input_schema)
    is_dropped = fields and fields.isdisjoint(_members(given))
    if is_dropped or input_misfit(signature.input_schema, given.payload, given.encoding):
        return replace(own, lists_arguments=True)
    return own


def corrected_binding(
    signatures: Sequence[Signature], stored: InputBinding, given: Input
) -> InputBinding | None:
    """Return the stored binding if a corrected input fits as a copy of the stored input, or else None."""
    if not _has_parameters(stored):
        return None
    if not signatures or coded_header(given.payload, given.encoding):
        return replace(stored, is_checked=False)
    for signature in signatures:
        if _is_first_argument(signature, stored) and new_binding(signature, given).lists_arguments:
            continue
        if misfit(signature, stored, given) is None:
            current = current_binding(signature, replace(stored, is_checked=True), given)
            return stored if current.lists_arguments == stored.lists_arguments else current
    return None


def current_binding(signature: Signature, accepted: InputBinding, given: Input) -> InputBinding:
    """Return the binding that gives an accepted input its meaning under the deployed signature.

    Each value stays with the name of its parameter. If that name is gone, the value moves only to a renamed
    parameter, or between several parameters and the one that replaces them. Otherwise the result names a
    parameter that the handler lacks, and decoding reports that.
    """
    own = signature.binding
    if given.encoding == ARGUMENTS or not _has_parameters(own):
        return own
    if not _has_parameters(accepted) and not given.name:
        is_omitted = accepted.is_optional and own.is_optional and given.payload in NO_INPUT
        return replace(own, lists_arguments=True) if is_omitted else new_binding(signature, given)
    if not accepted.is_checked:
        accepted = replace(accepted, is_checked=True)
        is_list = given.payload in NO_INPUT or given.payload.lstrip()[:1] in (b"{", b"[")
        has_other_form = not is_list if accepted.lists_arguments else _names_arguments(signature, given)
        if has_other_form and corrected_binding([signature], accepted, given) is None:
            return new_binding(signature, given)
    if given.name and not accepted.lists_arguments:
        return InputBinding(positional=(given.name,), is_optional=accepted.is_optional)

    return _mapped(signature, accepted, given)


def _mapped(signature: Signature, accepted: InputBinding, given: Input) -> InputBinding:
    """Follow the parameters of a checked binding through their renaming, joining or splitting."""
    own, names, former = signature.binding, signature.names, set(accepted.names)
    if (
        given.payload in NO_INPUT
        and former.isdisjoint(names)
        and not (accepted.is_optional and given.payload == b"null")
    ):
        return own  # The input has no value that could move.
    pairs = zip(accepted.positional, own.positional, strict=False)
    renamed = {old: new for old, new in pairs if old not in names and new not in former}
    if accepted.lists_arguments:
        members = set() if own.lists_arguments else _members(given)
        are_fields = members and members <= field_names(signature.input_schema)
        is_joined = len(own.names) == 1 != len(former) and former.isdisjoint(names)
        if is_joined or (are_fields and not _names_arguments(signature, given)):
            return own
    elif former.isdisjoint(names) and own.lists_arguments and _parsed(given, b"["):
        return own
    elif accepted.positional[0] not in names and _members(given) - former:
        if (new := new_binding(signature, given)).lists_arguments:
            return new
        if len(own.names) > 1 and _names_arguments(signature, given):
            return accepted  # The parameter may have been renamed, or split into these arguments.
    elif own.lists_arguments and _members(given) - former and _names_arguments(signature, given):
        # One of the parameters into which the object was split has the object's former name.
        whole = embedded({}, accepted.positional[0], given.payload, given.encoding)
        if input_misfit(signature.arguments_schema, whole, ARGUMENTS):
            return own
    return replace(accepted, positional=tuple(renamed.get(name, name) for name in accepted.positional))


def misfit(signature: Signature, accepted: InputBinding, given: Input) -> str | None:
    """Describe why an input with this binding does not fit a signature, or return None if it may fit."""
    own, (payload, encoding, _) = signature.binding, given
    if encoding == ARGUMENTS:
        return input_misfit(signature.arguments_schema, payload, encoding)
    if coded_header(payload, encoding) or (payload == b"null" and own.is_optional):
        return None
    binding = current_binding(signature, accepted, given) if accepted != own or given.name else own
    if not _has_parameters(own):  # A declaration may have schemas without naming any parameter.
        binding = accepted if accepted.lists_arguments and signature.arguments_schema else own
    if binding == own or _is_first_argument(signature, binding):
        return input_misfit(signature.input_schema, payload, encoding)
    if not binding.lists_arguments:
        payload, encoding = embedded({}, binding.positional[0], payload, encoding), ARGUMENTS
    elif (items := _parsed(given, b"[")) and len(items) <= len(binding.positional):
        payload = json.dumps(dict(zip(binding.positional, items, strict=False))).encode()
    return input_misfit(signature.arguments_schema, payload, encoding)


def fill_alike(first: InputBinding | None, second: InputBinding | None, given: Input) -> bool:
    """Return False if two bindings are known to give one input to different parameters."""
    if given.encoding == ARGUMENTS or not (first and second and all(map(_has_parameters, (first, second)))):
        return True
    count = len(_parsed(given, b"[")) if first.lists_arguments else 1
    return (
        first.lists_arguments == second.lists_arguments
        and first.positional[:count] == second.positional[:count]
    )


def _has_parameters(binding: InputBinding) -> bool:
    return binding.lists_arguments or bool(binding.positional)


def _is_first_argument(signature: Signature, binding: InputBinding) -> bool:
    """Return whether a binding gives the input to the parameter that takes the signature's plain input."""
    own = signature.binding
    return (
        not (own.lists_arguments or binding.lists_arguments) and own.positional[:1] == binding.positional[:1]
    )


def _names_arguments(signature: Signature, given: Input) -> bool:
    """Return whether an input is an object that names a parameter, and fits as arguments by name."""
    if not signature.arguments_schema or signature.names.isdisjoint(_members(given)):
        return False
    return input_misfit(signature.arguments_schema, given.payload, ARGUMENTS) is None


def _members(given: Input) -> set[str]:
    return set(_parsed(given, b"{"))


def _parsed(given: Input, start: bytes) -> Any:
    """Return the JSON object or array that begins with ``start``, or an empty tuple for any other input."""
    try:
        return json.loads(without_class_tags(given.payload)) if given.payload.lstrip()[:1] == start else ()
    except ValueError, RecursionError:
        return ()
