"""Handler declarations, which workers publish so that clients can submit work by kind name alone."""

from typing import Annotated

from msgspec import Meta, field

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import (
    JsonText,
    LaneId,
    Name,
    Namespace,
    Places,
    Priority,
    TagKey,
    Text,
    TimestampMs,
    Version,
    WorkerInstanceId,
)
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.key_templates import KeyTemplate
from flowfabric.contracts.limits import PAGE_ROWS_MAX, TAGS_MAX
from flowfabric.contracts.overlap import OverlapPolicy
from flowfabric.contracts.policy import ExecutionPolicy, check_capabilities


class HandlerDeclaration(Value):
    """The schemas and options of one version of a handler. An empty schema allows anything."""

    kind: Name
    version: Version = 1
    description: Text = ""
    """The first paragraph of the handler's docstring."""
    input_schema: JsonText = ""
    input_is_optional: bool = False
    """Whether the input may be ``null`` even if the input schema does not allow it."""
    result_schema: JsonText = ""
    lane_id: LaneId = "default"
    priority: Priority = 0
    policy: ExecutionPolicy | None = None
    """The handler's policy, including its required capabilities and signal schemas."""
    lock: Name | None = None
    """The handler's lock, if its name is fixed."""
    overlap: OverlapPolicy | None = None
    """The handler's overlap policy. It applies to a submission by name whose lock is known."""
    carried_tags: Annotated[tuple[TagKey, ...], Meta(max_length=TAGS_MAX)] = ()
    """The tags that the handler's app carries and compares; see ``CreateExecutionArgs.carried_tags``."""
    computes_lock: bool = False
    """Whether the handler's lock is computed from its input, by a function or a template."""
    arguments_schema: JsonText = ""
    """The schema of a call with arguments by name, if ``input_schema`` describes only the first of them."""
    computes_quota_key: bool = False
    """Whether the handler has a function or a template that computes the quota key from its input."""
    input_binding: InputBinding | None = None
    """How a plain input fills the handler's parameters."""
    lock_template: KeyTemplate | None = None
    quota_key_template: KeyTemplate | None = None
    places: Places = 1
    """How many runs may hold the lock at once."""
    shown_defaults: dict[Text, Text] = field(default_factory=dict)
    """The defaults that forms show, by parameter. They are never filled into an input."""


class DeclarationPublished(Value):
    """The declaration is stored, and the worker is listed as serving it."""

    has_rivals: bool = False
    """Whether other workers serve a different declaration of this kind, as during a rolling deployment."""


class PublishDeclarationArgs(Command[DeclarationPublished]):
    """Store a handler declaration and list this worker as serving it. The command is idempotent.

    The command also detects whether other workers that serve this handler have died, so workers repeat it
    periodically.
    """

    namespace: Namespace
    worker_instance_id: WorkerInstanceId
    declaration: HandlerDeclaration

    def validate(self) -> None:
        """Check the required capabilities and the overlap policy."""
        if self.declaration.overlap is not None:
            self.declaration.overlap.validate()
        if self.declaration.policy is not None:
            check_capabilities(self.declaration.policy.required_capabilities)


class DeclarationWithdrawn(Value):
    """The worker is no longer listed as serving the handler."""


class WithdrawDeclarationArgs(Command[DeclarationWithdrawn]):
    """Stop listing a worker as serving a handler. The declaration remains stored."""

    namespace: Namespace
    worker_instance_id: WorkerInstanceId
    kind: Name


class DeclarationsDeleted(Value):
    """The handler has no declarations until a worker publishes a new one."""

    existed: bool


class DeleteDeclarationsArgs(Command[DeclarationsDeleted]):
    """Delete all declarations of a handler.

    Afterwards, when a client submits a run of this handler by name, the input is not validated and no
    declared defaults are applied.
    """

    namespace: Namespace
    kind: Name
    reason: Text = ""


class DeclarationInfo(Value):
    """A stored handler declaration and its status."""

    namespace: Namespace
    declaration: HandlerDeclaration
    published_at: TimestampMs
    is_served: bool
    """Whether any worker serves this declaration.

    A worker that was killed is still counted as serving it, until another worker detects that it is dead.
    """
    is_current: bool
    """Whether this declaration supplies the lane, priority and policy of executions submitted by name."""


class DeclarationsPage(Value):
    """A page of handler declarations, sorted by handler name and then newest first."""

    declarations: tuple[DeclarationInfo, ...]
    next_cursor: str | None = None


class ListDeclarationsArgs(Command[DeclarationsPage]):
    """List the handler declarations of a namespace, optionally for a single handler."""

    namespace: Namespace
    kind: Name | None = None
    cursor: Text | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 100
    """The maximum number of kinds per page."""
