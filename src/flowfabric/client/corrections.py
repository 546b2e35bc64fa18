"""Encoding a corrected input for a replay or a fork, so that it fills the parameters that it is meant for."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple, TypedDict

from flowfabric.codec import Undecodable, Unencodable, encode_message
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.runs import RunView
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.input_bindings import (
    UNBOUND,
    Input,
    corrected_binding,
    current_binding,
    fill_alike,
)
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.errors import InvalidInput
from flowfabric.handlers import BoundCall, Handler, input_name_of
from flowfabric.handlers.key_functions import is_computed, submitted_lock


class NewInput(TypedDict):
    """The fields of ``ReplayExecutionArgs`` and ``ForkExecutionArgs`` that make up the input."""

    input_payload: bytes
    payload_encoding: str
    input_name: str
    input_binding: InputBinding | None


class InputForm(NamedTuple):
    """The way in which a run's stored input fills its handler's parameters."""

    kind: str
    lists_arguments: bool
    input_name: str
    binding: InputBinding | None = None

    @classmethod
    def of(cls, run: RunView) -> InputForm:
        """Return the form of a run that was read together with its input."""
        header = coded_header(run.input, run.input_encoding)
        encoding = run.input_encoding if header is None else header.encoding
        return cls(run.execution_kind, encoding == ARGUMENTS, run.input_name, run.input_binding)

    def like_stored(self, data: bytes, encoding: str) -> NewInput:
        """Return an input that means what the stored one means: arguments by name, or one argument."""
        if self.lists_arguments and encoding == "json" and data.lstrip()[:1] == b"{":
            encoding = ARGUMENTS
        return NewInput(
            input_payload=data, payload_encoding=encoding, input_name=self.input_name, input_binding=None
        )


def bound_input(call: BoundCall[Any]) -> NewInput:
    """Encode a bound call."""
    data, encoding = call.encoded()
    return NewInput(
        input_payload=data,
        payload_encoding=encoding,
        input_name=input_name_of(call),
        input_binding=call.handler.parameters.binding,
    )


def plain_input(value: Any, form: InputForm, handler: Handler[..., Any] | None) -> NewInput:
    """Encode a plain input as a submission would, unless it is a corrected copy of stored arguments.

    Raises:
        InvalidInput: the value may be the handler's first argument as well as its arguments by name.
    """
    if handler is not None and form.binding is not None and form.binding != handler.parameters.binding:
        with suppress(Unencodable):
            copy = form.like_stored(*encode_message(value))
            signature, given = handler.parameters.signature, _input_of(copy)
            kept = corrected_binding([signature], form.binding, given)
            if kept and not fill_alike(current_binding(signature, kept, given), signature.binding, given):
                copy["input_binding"] = kept
                return copy
    own = None
    if handler is not None and form.input_name in ("", handler.parameters.single):
        # The workers may have a newer handler, so their published declaration decides about a misfit.
        with suppress(InvalidInput):
            own = handler.encode_input(value)
    if handler is None or own is None:
        return form.like_stored(*encode_message(value))
    is_first_argument = handler.parameters.single and own[1] != ARGUMENTS
    if form.lists_arguments and is_first_argument and _names_arguments(value, handler):
        raise InvalidInput(
            f"The input could be the argument {handler.parameters.single!r} or all arguments by name. Say "
            f"which with {handler.kind}.bind(...).",
            field="input",
        )
    return NewInput(
        input_payload=own[0],
        payload_encoding=own[1],
        input_name=form.input_name,
        input_binding=handler.parameters.binding,
    )


def lock_fields(lock: object, handler: Handler[..., Any] | None, value: Any, new: NewInput) -> dict[str, Any]:
    """Return the fields of a replay or a fork that decide the lock of a new input, as for a submission."""
    binding = new["input_binding"]
    if handler is not None:
        binding = current_binding(handler.parameters.signature, binding or UNBOUND, _input_of(new))
    encoded = new["input_payload"], new["payload_encoding"]
    has_function = handler is not None and handler.computes_lock
    fields: dict[str, Any] = {"lock": lock}
    if lock not in (None, ""):
        name = submitted_lock(
            lock, None if handler is None else handler.parameters, value, *encoded, binding=binding
        )
        fields = {"lock": name or "", "has_computed_lock": is_computed(lock) or has_function}
    if handler is not None and not fields["lock"]:
        # The run may keep its submitter's lock. If not, a worker calls the function again and reports errors.
        with suppress(Exception):
            fields["handler_lock"] = handler.lock_of(*encoded, binding)
    return fields


def _input_of(new: NewInput) -> Input:
    return Input(new["input_payload"], new["payload_encoding"], new["input_name"])


def _names_arguments(value: Any, handler: Handler[..., Any]) -> bool:
    if not (value and isinstance(value, Mapping) and handler.parameters.named.keys() & value.keys()):
        return False
    try:
        handler.parameters.encode_call(handler.parameters.bind((), value))
    except Undecodable, Unencodable:
        return False
    return True
