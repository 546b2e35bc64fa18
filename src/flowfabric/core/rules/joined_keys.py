"""Joined keys: the idempotency keys that are bound to an execution besides the one that created it.

A reservation is found only by its key. So each joined key gets a record that the execution owns, and a
deletion frees the keys without reading other reservations.
"""

from flowfabric.core.commands import NoteJoinedKeyArgs
from flowfabric.core.filters import digest
from flowfabric.core.records import Dedup, Execution, key_for
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.shared.idempotency import recall, remember
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.work import Work


@rule(
    NoteJoinedKeyArgs,
    subject=no_subject,
    reads=lambda args: (execution_subject(args), key_for(Dedup, "/".join(_place(args)))),
)
def note_joined_key(work: Work, args: NoteJoinedKeyArgs) -> bool:
    """List a key under an execution, unless it is its own key. Return whether the execution exists."""
    work.require_namespace(args.namespace)
    execution = work.read(Execution, args.execution_id)
    if execution is None or execution.namespace != args.namespace or execution.removing_since is not None:
        return False
    if execution.idempotency_key == args.idempotency_key or recall(work, *_place(args)) is not None:
        return True
    if not is_terminal(execution):
        remember(work, *_place(args), args.idempotency_key.encode(), None)
    elif execution.lists_keys:
        # Retention may have listed the execution's records already, and would leave a new one behind.
        work.edit(execution).lists_keys = False
    return True


def joined_keys_scope(execution_id: str) -> str:
    """Return the dedup scope whose records have an execution's joined keys as their values."""
    return f"{execution_id}/joined_keys"


def _place(args: NoteJoinedKeyArgs) -> tuple[str, str]:
    return joined_keys_scope(args.execution_id), digest(args.idempotency_key)
