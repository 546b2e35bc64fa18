"""Checking a submission's input against the published declarations of its handler."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric import errors
from flowfabric.core.payload_marks import ARGUMENTS
from flowfabric.core.payload_schemas import input_misfit

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.declarations import HandlerDeclaration
    from flowfabric.contracts.executions import CreateExecutionArgs


def require_fitting_input(declarations: Sequence[HandlerDeclaration], args: CreateExecutionArgs) -> None:
    """Validate a submission's input, which at least one of the declarations must accept.

    Raises:
        InvalidInput: no declaration accepts the input. The message gives the first declaration's error.
    """
    problems = []
    for declaration in declarations:
        if declaration.input_is_optional and args.input_payload == b"null":
            return
        by_name = declaration.arguments_schema if args.payload_encoding == ARGUMENTS else ""
        problem = input_misfit(by_name or declaration.input_schema, args.input_payload, args.payload_encoding)
        if problem is None:
            return
        problems.append(problem)
    raise errors.InvalidInput(
        field="input",
        rule=f"handler {args.execution_kind!r} cannot take it: {problems[0]}",
        rule_is="problem",
    )
