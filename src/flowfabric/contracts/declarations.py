"""Declarations: what workers publish about their handlers, for submitters that know only a kind's name."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import (
    JsonText,
    LaneId,
    Name,
    Namespace,
    Priority,
    Text,
    TimestampMs,
    Version,
    WorkerInstanceId,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.policy import ExecutionPolicy, check_capabilities


class HandlerDeclaration(Value):
    """The schemas and options of one version of a handler. An empty schema allows anything."""

    kind: Name
    version: Version = 1
    description: Text = ""
    """The first paragraph of the handler's docstring."""
    input_schema: JsonText = ""
    input_is_optional: bool = False
    """Whether ``null`` is accepted besides what the schema allows."""
    result_schema: JsonText = ""
    lane_id: LaneId = "default"
    priority: Priority = 0
    policy: ExecutionPolicy | None = None
    """Includes the required capabilities and the schemas of the signals."""


class DeclarationPublished(Value):
    """The declaration is stored, and the worker is listed as serving it."""

    has_rivals: bool = False
    """Whether other workers serve another declaration of the kind, as during a deployment."""


class PublishDeclarationArgs(Command[DeclarationPublished]):
    """Store a handler's declaration and say that this worker serves it. Repeating it changes nothing.

    It also takes note of workers of the kind that have died, so a worker repeats it from time to time.
    """

    namespace: Namespace
    worker_instance_id: WorkerInstanceId
    declaration: HandlerDeclaration

    def validate(self) -> None:
        """Check the required capabilities."""
        if self.declaration.policy is not None:
            check_capabilities(self.declaration.policy.required_capabilities)


class DeclarationWithdrawn(Value):
    """The worker is not listed for the kind."""


class WithdrawDeclarationArgs(Command[DeclarationWithdrawn]):
    """Say that a worker no longer serves a kind. The declaration stays."""

    namespace: Namespace
    worker_instance_id: WorkerInstanceId
    kind: Name


class DeclarationsDeleted(Value):
    """The kind has no declarations, until a worker publishes one."""

    existed: bool


class DeleteDeclarationsArgs(Command[DeclarationsDeleted]):
    """Delete all declarations of a kind, so that submissions by name are taken as they come."""

    namespace: Namespace
    kind: Name
    reason: Text = ""


class DeclarationInfo(Value):
    """A stored declaration."""

    namespace: Namespace
    declaration: HandlerDeclaration
    published_at: TimestampMs
    is_served: bool
    """Whether a worker has this handler. A worker that was killed counts until another one notices."""
    is_current: bool
    """Whether submissions by name get their lane, priority and policy from it."""


class DeclarationsPage(Value):
    """Declarations in the order of their kinds, the newest of each kind first."""

    declarations: tuple[DeclarationInfo, ...]
    next_cursor: str | None = None


class ListDeclarationsArgs(Command[DeclarationsPage]):
    """List the declarations of a namespace, or of one kind in it."""

    namespace: Namespace
    kind: Name | None = None
    cursor: Text | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 100
    """How many kinds a page has at most."""
