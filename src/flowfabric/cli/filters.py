"""The options that choose executions, which ``list`` shares with the verbs that act on many."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.cli.exits import UsageError
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.states import PublicState

if TYPE_CHECKING:
    from argparse import Namespace


def filter_of(arguments: Namespace) -> ExecutionFilter:
    """The filter that the command line says.

    Raises:
        UsageError: a tag is given with two values.
    """
    if len(dict(arguments.tag)) < len(set(arguments.tag)):
        raise UsageError("A tag has one value, and all conditions must hold. Give each key of --tag once.")
    return ExecutionFilter(
        kind=arguments.kind,
        state=None if arguments.state is None else PublicState(arguments.state),
        lane=arguments.lane,
        reason=arguments.failure_reason,
        tags=dict(arguments.tag),
        since=arguments.since,
        schedule=arguments.schedule,
        version=arguments.version,
        parent_id=arguments.parent,
        open=arguments.open,
        retrying=arguments.retrying,
    )
