"""The choices of a replay dialog. The engine's replay rule decides which of them are offered."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import ReplayExecutionArgs
from flowfabric.core.rules.replays import is_undone
from flowfabric.engine.operations.bulk import refusals_among
from flowfabric.engine.operations.lists import load_executions
from flowfabric.engine.queries import Queries
from flowfabric.server.ui.routing import JOURNAL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.bulk import BulkRefusal
    from flowfabric.server.ui.request import PageRequest
    from flowfabric.server.ui.routing import Dialog

CHECKED_MAX: Final = 100
"""The number of runs for which a dialog tries each choice. With more runs, it offers every choice."""


class ReplayChoices(NamedTuple):
    """The offered values of the form field ``journal``, and their refusals among the checked runs."""

    offered: list[str]
    refusals: dict[str, list[BulkRefusal]]
    checked: int
    is_complete: bool
    """Whether all the runs of the replay were checked."""
    unfinished_rollbacks: int
    """The number of runs for which keeping the journal continues a rollback instead of the handler."""
    needs_other_lock: bool
    """Whether ``keep`` is refused unless the lock is changed."""

    @property
    def default(self) -> str | None:
        """The preselected choice. A riskier one replaces a refused ``keep`` only if it is the only one."""
        if len(self.offered) == 1:
            return self.offered[0]
        return None if 0 < self.checked == len(self.refusals["keep"]) else "keep"


async def with_replay_choices(
    request: PageRequest,
    dialog: Dialog,
    ids: Sequence[str],
    *,
    is_complete: bool = True,
    is_held: bool = False,
    may_change_lock: bool = False,
) -> Dialog:
    """Add the choices for replaying these runs with their stored inputs to a dialog.

    If every choice would be refused, the dialog says why and has no button. It keeps its ``act``, so a form
    that is sent twice still reports its first outcome. ``may_change_lock`` says that the dialog can give a
    completed run another lock, to which its state has not been applied yet.
    """
    ids, is_complete = ids[:CHECKED_MAX], is_complete and 0 < len(ids) <= CHECKED_MAX
    refusals = {choice: await _refusals(request, ids, choice) for choice in JOURNAL["journal"]}
    offered = [choice for choice, refused in refusals.items() if not is_complete or len(refused) < len(ids)]
    if not offered:
        # Give the reason against the choice that has the fewest conditions.
        text = refusals["trust" if is_held else "clear"][0].message
        return replace(dialog, title="Nothing to replay", text=text, button="", template="dialog")
    needs_other_lock = may_change_lock and "trust" in offered and "keep" not in offered
    if needs_other_lock:
        offered.insert(0, "keep")
    runs = await load_executions(request.engine, ids, request.namespace)
    rollbacks = sum(run.rollback is not None and not is_undone(run) for run in runs)
    choices = ReplayChoices(offered, refusals, len(ids), is_complete, rollbacks, needs_other_lock)
    return replace(dialog, context={**dialog.context, "replay": choices})


async def _refusals(request: PageRequest, ids: Sequence[str], choice: str) -> list[BulkRefusal]:
    """Run the replay rule as a query, which commits nothing, and return its refusals."""
    engine = request.engine
    queries, envelope = Queries(engine.store, engine.cache), engine.envelope(None, request.namespace, "")
    replays = (
        ReplayExecutionArgs(execution_id=one, keep_journal=choice == "keep", trust_journal=choice == "trust")
        for one in ids
    )
    results = await asyncio.gather(*(queries.submit(replay, envelope) for replay in replays))
    refusals = refusals_among(dict(zip(ids, results, strict=True)))
    # Among several runs, the upstream member that a join lacks may be replayed first.
    return [one for one in refusals if len(ids) == 1 or one.code != errors.DepsNotSatisfied.code]
