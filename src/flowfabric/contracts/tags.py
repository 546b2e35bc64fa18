"""Tags that a handler sets on its own execution."""

from typing import Final

from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import TRACE_TAGS, TagsSet
from flowfabric.contracts.ids import AttemptIndex, ExecutionId, LeaseFence, Name, Tags
from flowfabric.contracts.journal import Ordinal
from flowfabric.errors import InvalidInput

ENGINE_TAG_PREFIX: Final = "flowfabric."
"""The prefix of the tags that the engine sets, such as the name of an execution's schedule."""


class WriteTagsArgs(Command[TagsSet]):
    """Add or replace tags on a run. Requires the run's lease.

    If ``journal_name`` is given, the change is recorded in the journal, so a re-run does not apply it again.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    tags: Tags
    journal_name: Name | None = None
    journal_ordinal: Ordinal = 0
    follows_state: bool = False
    """Whether the handler has read its lock's state, so that the change may depend on it."""

    def validate(self) -> None:
        """Reject the tags that the engine sets."""
        for key in self.tags:
            if key.startswith(ENGINE_TAG_PREFIX) or key in TRACE_TAGS.values():
                raise InvalidInput(
                    field="tags", value=key, rule="not a tag that FlowFabric sets itself", rule_is="condition"
                )
