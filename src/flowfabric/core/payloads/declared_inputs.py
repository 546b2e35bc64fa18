"""Checking and binding a submission's input by the published declarations of its handler."""

from collections.abc import Sequence

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.inputs import InputBinding
from flowfabric.core.payloads.call_digests import declared_names
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.input_bindings import (
    NO_INPUT,
    TAKES_NO_INPUT,
    UNBOUND,
    Input,
    Signature,
    misfit,
    new_binding,
)
lazy from flowfabric.contracts.declarations import HandlerDeclaration
lazy from flowfabric.contracts.executions import CreateExecutionArgs


def require_fitting_input(
    declarations: Sequence[HandlerDeclaration], args: CreateExecutionArgs, *, may_be_ignored: bool = False
) -> InputBinding:
    """Validate a submission's input, which one of the declarations must accept, and return its binding.

    With ``may_be_ignored``, a handler without parameters accepts any input.

    Raises:
        InvalidInput: no declaration accepts the input. The message gives the first declaration's error.
    """
    own = None if args.input_binding == UNBOUND else args.input_binding
    binding, problem = _read(declarations, input_of(args), own)
    if declarations and not may_be_ignored and _is_ignored(declarations, args):
        problem = TAKES_NO_INPUT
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


def _is_ignored(declarations: Sequence[HandlerDeclaration], args: CreateExecutionArgs) -> bool:
    """Return whether a submission is known to have an input, for which no declaration has a parameter."""
    for declaration in declarations:
        if (binding := declaration.input_binding) is None or binding.positional or binding.lists_arguments:
            return False
    payload = args.input_payload
    return b"".join(payload.split()) not in NO_INPUT and not coded_header(payload, args.payload_encoding)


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
