"""Generators for retention. They use a period of either zero or longer than any test case lasts."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CompleteExecutionArgs, CreateExecutionArgs
from flowfabric.contracts.flows import CreateFlowArgs
from flowfabric.contracts.limits import RETENTION_MS
from flowfabric.contracts.retention import (
    ReadRetentionArgs,
    Retention,
    RetentionPeriod,
    SetRetentionArgs,
    TrimRetentionArgs,
    UnsetRetentionArgs,
)
from flowfabric.core.commands import (
    DeclareRetentionArgs,
    LogActArgs,
    RemoveExecutionArgs,
    RemoveFlowArgs,
    TrimExecutionArgs,
    TrimFlowArgs,
)
from flowfabric.core.records import FAILED_PERIOD, ORDINARY_PERIOD, Execution, Flow, FlowProgress, key_for
from flowfabric.core.rules.retention import policy_of
from flowfabric.stores.base import is_owned
from tests.kit.model.draw import TERMINAL, Draw, generator

KEYS_MAX: Final = 3


@generator(TrimRetentionArgs, unbounded=True)
def trim_retention(draw: Draw) -> TrimRetentionArgs:
    """Run one retention pass over all namespaces, as the engine does."""
    return TrimRetentionArgs(
        retention_ms=_retention_ms(draw), limit=draw.pick((1, 100)), prefers_stored=draw.chance(0.3)
    )


@generator(TrimRetentionArgs, provokes=errors.Unauthorized)
def trim_retention_of_one_namespace(draw: Draw) -> TrimRetentionArgs:
    """Request a retention pass as a caller restricted to one namespace, which is not permitted."""
    return TrimRetentionArgs(limit=draw.pick((1, 100)))


@generator(SetRetentionArgs, unbounded=True)
def set_retention(draw: Draw) -> SetRetentionArgs:
    """Store one period or both. One alone is refused while none is stored."""
    periods: tuple[RetentionPeriod, ...] = (0, RETENTION_MS, Retention.OFF)
    failed = draw.pick(periods) if draw.chance(0.75) else None
    return SetRetentionArgs(retention_ms=draw.pick(periods), failed_retention_ms=failed)


@generator(UnsetRetentionArgs, unbounded=True)
def unset_retention(draw: Draw) -> UnsetRetentionArgs:
    """Remove the stored periods, whether or not there are any."""
    return UnsetRetentionArgs()


@generator(DeclareRetentionArgs, unbounded=True)
def declare_retention(draw: Draw) -> DeclareRetentionArgs:
    """Declare one period, as a process with a setting does."""
    lengths_ms = {draw.pick((ORDINARY_PERIOD, FAILED_PERIOD)): draw.pick((0, 2 * RETENTION_MS))}
    return DeclareRetentionArgs(lengths_ms=lengths_ms, may_shorten=draw.chance(0.5))


@generator(ReadRetentionArgs, unbounded=True)
def read_retention(draw: Draw) -> ReadRetentionArgs:
    """Read the stored periods and the workers' settings."""
    return ReadRetentionArgs()


@generator(LogActArgs, unbounded=True)
def log_act(draw: Draw) -> LogActArgs:
    """Record in the operator log that a retention pass was requested."""
    return LogActArgs(act="retention_trimmed", namespace="", told={"retention_ms": _retention_ms(draw)})


@generator(TrimExecutionArgs)
def trim_execution(draw: Draw) -> TrimExecutionArgs:
    """Apply retention to an execution, even if it is unfinished or still within its retention period."""
    return TrimExecutionArgs(execution_id=_execution(draw).execution_id, retention_ms=_retention_ms(draw))


@generator(RemoveExecutionArgs)
def remove_execution(draw: Draw) -> RemoveExecutionArgs:
    """Run only the first step of an execution's removal, as if the process then crashed."""
    execution_id = _execution(draw).execution_id
    core = key_for(Execution, execution_id)
    owned = [key for key in sorted(draw.world.records) if is_owned(key, execution_id) and key != core]
    return RemoveExecutionArgs(
        execution_id=execution_id,
        retention_ms=_retention_ms(draw),
        keys=tuple(draw.some(owned, KEYS_MAX)) if owned and draw.chance(0.5) else (),
    )


@generator(CreateExecutionArgs, provokes=errors.Contention)
def create_execution_during_removal(draw: Draw) -> CreateExecutionArgs:
    """Reuse the id of an execution whose removal is still in progress."""
    leaving = [execution for execution in draw.world.all(Execution) if execution.removing_since is not None]
    execution = draw.one_of(leaving, RemoveExecutionArgs, CompleteExecutionArgs)
    return draw.creation(execution_id=execution.execution_id, namespace=execution.namespace)


@generator(TrimFlowArgs)
def trim_flow(draw: Draw) -> TrimFlowArgs:
    """Apply retention to a flow, even if it is unfinished or still within its retention period."""
    return TrimFlowArgs(flow_identity=_flow(draw), retention_ms=_retention_ms(draw))


@generator(RemoveFlowArgs)
def remove_flow(draw: Draw) -> RemoveFlowArgs:
    """Run only the first step of a flow's removal, as if the process then crashed."""
    command = RemoveFlowArgs(flow_identity=_flow(draw), retention_ms=_retention_ms(draw))
    flow, progress = (draw.world.find(kind, command.flow_identity) for kind in (Flow, FlowProgress))
    if isinstance(flow, Flow) and isinstance(progress, FlowProgress):
        return replace(command, members_checked_for=policy_of(command).flow_hold(flow, progress))
    return command


def _retention_ms(draw: Draw) -> int:
    """Pick a retention period: zero, or the default, which is too long to expire during a test case."""
    return draw.pick((0, RETENTION_MS))


def _execution(draw: Draw) -> Execution:
    """Pick an execution, preferring finished executions."""
    ended = draw.executions(*TERMINAL)
    return draw.pick(ended) if ended and draw.chance(0.8) else draw.execution()


def _flow(draw: Draw) -> str:
    return draw.one_of(draw.world.all(Flow), CreateFlowArgs).identity
