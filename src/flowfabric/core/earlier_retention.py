"""The retention rows of records that store formats 1 to 4 have written.

These formats stored the date of the next examination, computed from the settings of that day. A record keeps
its row until retention examines it and gives it a ``RetentionHold``.
"""

from typing import Final

from flowfabric.core.records import ORDINARY_PERIOD, Execution, FlowProgress, kept_until

OWN_DATE_SCOPE: Final = "own"
FLOW_SCOPE: Final = "flow"


def earlier_rows(index: str, record: Execution | FlowProgress) -> set[tuple[str, str, int, str]]:
    """Return the row of a record that has no hold."""
    if (since := record.retention_from) is None:
        return set()
    if isinstance(record, FlowProgress):
        return {(index, FLOW_SCOPE, since, record.identity)}
    if (until := kept_until(record)) > (record.completed_at or 0):
        return {(index, OWN_DATE_SCOPE, max(since, until), record.identity)}
    return {(index, ORDINARY_PERIOD, since, record.identity)}
