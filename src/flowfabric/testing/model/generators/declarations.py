"""Declarations, of a kind that no other generator submits."""

from __future__ import annotations

from typing import Final

from flowfabric.contracts.declarations import (
    DeleteDeclarationsArgs,
    HandlerDeclaration,
    ListDeclarationsArgs,
    PublishDeclarationArgs,
    WithdrawDeclarationArgs,
)
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.testing.harness import LANE, NAMESPACE
from flowfabric.testing.model.draw import WORKERS, Draw, generator

KIND: Final = "declared"


@generator(PublishDeclarationArgs)
def publish_declaration(draw: Draw) -> PublishDeclarationArgs:
    """Of one of two versions, each with one of two input types."""
    declaration = HandlerDeclaration(
        kind=KIND,
        version=draw.pick((1, 2)),
        input_schema=draw.pick(('{"type":"integer"}', '{"type":"string"}')),
        lane_id=LANE,
        priority=7,
    )
    return PublishDeclarationArgs(
        namespace=NAMESPACE, worker_instance_id=draw.pick(WORKERS)[1], declaration=declaration
    )


@generator(WithdrawDeclarationArgs)
def withdraw_declaration(draw: Draw) -> WithdrawDeclarationArgs:
    """By a worker that serves the kind, or does not."""
    return WithdrawDeclarationArgs(namespace=NAMESPACE, worker_instance_id=draw.pick(WORKERS)[1], kind=KIND)


@generator(DeleteDeclarationsArgs)
def delete_declarations(draw: Draw) -> DeleteDeclarationsArgs:
    """Of the kind, or of one that has none."""
    return DeleteDeclarationsArgs(namespace=NAMESPACE, kind=draw.pick((KIND, "never published")))


@generator(ListDeclarationsArgs)
def list_declarations(draw: Draw) -> ListDeclarationsArgs:
    """All, or those of the kind."""
    return ListDeclarationsArgs(namespace=NAMESPACE, kind=draw.pick((None, KIND)))


@generator(CreateExecutionArgs)
def create_execution_by_name(draw: Draw) -> CreateExecutionArgs:
    """With an input that may fit."""
    return draw.creation(
        execution_kind=KIND, input_payload=draw.pick((b"1", b'"a"')), declared_parts=tuple(DeclaredPart)
    )
