"""The page of the operator log: who did what, newest first."""

from contextlib import suppress
from typing import Any, Final

import msgspec

from flowfabric.contracts.events import HistoryEvent, OperatorLogPage, ReadOperatorLogArgs
from flowfabric.contracts.filters import TIME_CONDITIONS
from flowfabric.contracts.ids import parse_any_execution_id
from flowfabric.core.instants import shown_time
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.formats import field_word, look
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context, page

ACTIONS_SHOWN: Final = 50
_NOT_DETAILS: Final = frozenset({
    "act", "actor", "budget_id", "bulk_id", "filter", "fork_id", "lane_id", "lease_epoch", "lease_id", "name",
    "new", "new_soft", "old", "old_soft", "quota_policy_id", "reason", "request", "schedule", "source",
    "source_identity", "verdict", "waitpoint_id",
})  # fmt: skip
"""The fields of an entry that have their own place in its row, or that only programs need."""
_STATE_CHANGES: Final = (
    "blocked",
    "flow_cancelled",
    "paused",
    "replayed",
    "resumed",
    "unblocked",
    "unpaused",
)
"""The entries whose old and new values are the stored names of states."""
_FLAGS: Final[dict[tuple[str, object], str]] = {
    ("keeps_journal", 0): "from the first step",
    ("keeps_journal", 1): "from where it stopped",
    ("trusts_journal", 1): "unchecked",
    ("replaces_input", 1): "with a new input",
}


async def _read_log(request: PageRequest) -> OperatorLogPage:
    run = (request.query("execution") or "").strip()
    fields = {"execution_id": parse_any_execution_id(run) if run else None, "cursor": request.query("cursor")}
    return await request.read(convert_fields(ReadOperatorLogArgs, {**fields, "limit": ACTIONS_SHOWN}))


@page("log", "operator_log", "read_operator_log", probe=_read_log, query=("execution", "cursor"))
async def operator_log(request: PageRequest) -> Context:
    """Show a page of all operator actions, or of those on the run in ``execution``."""
    log = await _read_log(request)
    return {
        "rows": [(action, _details(action.event)) for action in log.actions],
        "next_cursor": log.next_cursor,
        "live": {"execution": request.query("execution"), "cursor": request.query("cursor")},
    }


def _details(event: HistoryEvent) -> list[str]:
    """Return an action's filter, its old and new value, and its remaining fields, each as a few words."""
    data, details = dict(event.data), []
    if event.name in _STATE_CHANGES:
        data |= {name: look(str(data[name])).word for name in ("old", "new") if name in data}
    if event.name == "budget_held":
        data["until"] = shown_time(int(data["until"] or 0))
    if "filter" in data:
        details += _conditions(str(data["filter"]))
    for label, old, new in (
        ("", data.get("old"), data.get("new")),
        ("soft: ", data.get("old_soft"), data.get("new_soft")),
    ):
        if old is not None and new is not None:
            details += [f"{label}{old} → {new}"] if old != new else []
        elif new is not None:
            details.append(f"{label}{new}")
        # A cancellation stores the run's internal phase, which is no state that a page shows.
        elif old is not None and event.name != "cancelled":
            details.append(f"{label}was {old}")
    if "source_identity" in data:
        details.append(f"in the name of {data['source_identity']}")
    return details + [
        _FLAGS.get((name, value), f"{field_word(name)}: {value}")
        for name, value in data.items()
        if name not in _NOT_DETAILS
    ]


def _conditions(stored: str) -> list[str]:
    # Masking a secret for a reader can leave a text that is no longer JSON.
    with suppress(msgspec.DecodeError):
        fields = msgspec.json.decode(stored, type=dict[str, Any])
        tags = [f"tag: {key}={value}" for key, value in fields.pop("tags", {}).items()]
        fields |= {name: shown_time(fields[name]) for name in TIME_CONDITIONS if name in fields}
        if "state" in fields:
            fields["state"] = look(fields["state"]).word
        return [*(f"{field_word(name)}: {value}" for name, value in fields.items()), *tags] or ["no filter"]
    return [stored]
