"""The refusal of a step that leaves its writes in the Flask-SQLAlchemy session of its handler.

The step would be recorded as done, although its writes are lost if the handler waits, fails or crashes.
"""

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Final, cast

from flowfabric.frameworks.flask_contexts import flask_app
from flowfabric.frameworks.flask_sessions import unsaved_writes
from flowfabric.handlers.exceptions import Fatal
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.runtime import Runtime
from flowfabric.task.step_definitions import unwrapped

type TryOnce = Callable[[functools.partial[Any], Gate], Coroutine[Any, Any, Any]]

FLASK_SQLALCHEMY: Final = "flask_sqlalchemy"


def refusing_unsaved(
    try_once: TryOnce, runtime: Runtime, call: JournalCall, describe: Callable[[], str]
) -> TryOnce:
    """Wrap a step's tries, so that one raises ``Fatal`` if it returns with writes that the step has added.

    Other branches may write to the session while the step runs. So unless the step runs alone, only the
    writes to the rows among its arguments are taken to be its own.
    """
    if flask_app.get() is None or runtime.claim.rollback or runtime.claim.has_earlier_rules:
        return try_once
    is_alone = not (call.branch.is_in_step or runtime.journal.root_log.gate.code.branches)
    assert call.function is not None
    exempt, among = (
        runtime.dependencies.values(),
        None if is_alone else _arguments_of(cast("functools.partial[Any]", call.function)),
    )
    before = unsaved_writes(exempt, among)

    async def checked(function: functools.partial[Any], gate: Gate) -> Any:
        value = await try_once(function, gate)
        if unsaved_writes(exempt, among) - before:
            raise Fatal(
                f"{describe()} has left unsaved changes in its handler's db.session, which a step's commit "
                "does not save. Pass the step ids instead of rows, and load, change and commit the rows there"
            )
        return value

    return checked


def _arguments_of(call: functools.partial[Any]) -> list[object]:
    """Return a call's arguments, the items of those that are collections, and the object of a method."""
    function, args, keywords, _ = unwrapped(call)
    values: list[Any] = [getattr(function, "__self__", None), *args, *keywords.values()]
    for value in tuple(values):
        if type(value) in (list, tuple, set, dict):
            values += value.values() if type(value) is dict else value
    return values
