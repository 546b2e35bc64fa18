"""Generators for tenants' keys, ids and turns. The tenants themselves come from ``Draw.creation``."""

from __future__ import annotations

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.commands import DropTurnArgs
from flowfabric.core.indexes import TURNS, index_rows
from tests.kit.harness import NAMESPACE
from tests.kit.model.draw import Draw, generator


@generator(DropTurnArgs)
def drop_turn(draw: Draw) -> DropTurnArgs:
    """Try to remove a row that an execution still has, or one that does not exist."""
    rows = sorted(row for execution in draw.executions() for row in index_rows(execution) if row[0] == TURNS)
    absent = TURNS, "scope", 0, f"{draw.execution().execution_id} 0 0"
    _, scope, order, member = draw.pick(rows) if rows and draw.chance(0.7) else absent
    execution_id, transition = member.split(" ", 1)
    return DropTurnArgs(execution_id=execution_id, scope=scope, order=order, transition=transition)


@generator(CreateExecutionArgs, provokes=errors.IdempotencyConflict)
def create_execution_with_the_id_of_another_tenant(draw: Draw) -> CreateExecutionArgs:
    """Reuse an execution's id under a tenant that no execution has."""
    own = [one for one in draw.executions() if one.namespace == NAMESPACE and one.removing_since is None]
    taken = draw.one_of(own, CreateExecutionArgs)
    return draw.creation(execution_id=taken.execution_id, tags={TENANT_TAG: "stranger"})
