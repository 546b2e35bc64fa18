"""Checking and binding a submission's input by the published declarations of its handler."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.inputs import InputBinding
from flowfabric.core.payloads.call_digests import declared_names
from flowfabric.core.payloads.input_bindings import UNBOUND, Input, Signature, misfit, new_binding

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.declarations import HandlerDeclaration
    from flowfabric.contracts.executions import CreateExecutionArgs


def require_fitting_input(
    declarations: Sequence[HandlerDeclaration], args: CreateExecutionArgs
) -> InputBinding:
    """Validate a submission's input, which one of the declarations must accept, and return its binding.

    Raises:
        InvalidInput: no declaration accepts the input. The message gives the first declaration's error.
    """
    own = None if args.input_binding == UNBOUND else args.input_binding
    binding, problem = _read(declarations, input_of(args), own)
    if problem is not None:
        rule = f"handler {args.execution_kind!r} cannot take it: {problem}"
        raise errors.InvalidInput(field="input", rule=rule, rule_is="problem")
    return binding


def declared_binding(declarations: Sequence[HandlerDeclaration], given: Input) -> InputBinding:
    """Return the binding of an input that is not to be refused, or ``UNBOUND`` if no declaration takes it."""
    return _read(declarations, given, None)[0]


def input_of(args: CreateExecutionArgs) -> Input:
    """Return a submission's input."""
    return Input(args.input_payload, args.payload_encoding, args.input_name)


def declared_signature(declaration: HandlerDeclaration) -> Signature:
    """Return a declaration's signature. If it has no binding, only its schema can name the parameters."""
    schema, binding = declaration.input_schema, declaration.input_binding
    if binding is None:
        names = declared_names(schema)
        binding = InputBinding(positional=tuple(names.positional), lists_arguments=True) if names else UNBOUND
        binding = replace(binding, is_optional=declaration.input_is_optional)
    return Signature(binding, schema, schema if binding.lists_arguments else declaration.arguments_schema)


def _read(
    declarations: Sequence[HandlerDeclaration], given: Input, own: InputBinding | None
) -> tuple[InputBinding, str | None]:
    """Return the binding by the newest declaration that accepts an input, or else the newest one's error."""
    fitting, problems = [], []
    for signature in map(declared_signature, declarations):
        binding = own or new_binding(signature, given)
        if problem := misfit(signature, binding, given):
            problems.append(problem)
        else:
            fitting.append(binding)
    if not fitting:
        return own or UNBOUND, next(iter(problems), None)
    # During a deployment, an object that names one version's arguments is not another version's first one.
    is_object = given.payload.lstrip()[:1] == b"{"
    binding = next((one for one in fitting if is_object and one.lists_arguments), fitting[0])
    return (UNBOUND if replace(binding, is_optional=False) == UNBOUND else binding), None
