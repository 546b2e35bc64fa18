"""The calls of an execution that wait for another try, and the marker that lists it as failing."""

import msgspec

from flowfabric.core.records.base import Record


class FailingCall(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A step, a compensation or the handler, from a failed try that will be retried until its end."""

    name: str = ""
    """The call's journal name, or an empty string for the handler."""
    ordinal: int | None = None
    """None for the handler, and for a call whose tries have a digest as their name."""
    error: str
    reason_id: str
    since: int
    failed_at: int
    next_try_at: int
    regrouped_at: int = 0
    """The time of the latest try whose error changed ``reason_id``, or 0."""

    @property
    def error_since(self) -> int:
        """The time since which each try has failed with the same ``reason_id``."""
        return self.regrouped_at or self.since


class FailingMarker(Record):
    """The source of a failing execution's index rows.

    An earlier release may have dropped ``Execution.failing`` and left this record, so readers check it
    against the execution, and a duty removes it. Its key is not under the execution's id, and it has no text
    of the user's, since it may outlast a deletion.
    """

    KIND = "failing"

    run_id: str
    namespace: str
    created_at: int
    """The execution's submission time, by which the index is sorted."""
    check_at: int

    @property
    def identity(self) -> str:
        return failing_identity(self.run_id)


def failing_identity(execution_id: str) -> str:
    """Return the identity of an execution's marker, which is in the same partition.

    >>> failing_identity("{fp:7}:01a2")
    '{fp:7}:failing-01a2'
    """
    return execution_id.replace("}:", "}:failing-", 1)
