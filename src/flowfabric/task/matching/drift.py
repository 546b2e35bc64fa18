"""Drift: unchanged code gives a recorded call other plain arguments than it was recorded with.

An entry stores a digest of its *basis*: the code, the input and the lock's state from which its arguments
were computed. Arguments are compared only on the same basis, so a deployment may change a prompt.
The exception is a call for which the run is already held back; see ``drift_holds``.

Drift is reported before the run's next new call, or else at its end. A strict run is held back only
then, so that any evidence which cannot be waived comes first.

A step without arguments is compared by the texts and numbers in its closure. Arguments are not compared for a
failed call, a leftover, a compensation, a call inside a step or an ``except`` block, a step that modifies
them, or a request whose query may hold a credential.
"""

import asyncio
import dataclasses
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import msgspec

from flowfabric.contracts.journal import DRIFTED_CALLS_MAX, DriftedCall
from flowfabric.core.journal.contract import drift_message
from flowfabric.core.journal.drift import drifted_calls_in
from flowfabric.core.journal.roles import DRIFT_NAME, JournalKey, Role
from flowfabric.handlers import BoundCall
from flowfabric.reruns.sync.threads import uninterrupted
from flowfabric.task.journal.journal import Journal
from flowfabric.task.matching.drift_holds import DriftHold
from flowfabric.task.matching.user_values import (
    MAPPINGS,
    SEQUENCES,
    SETS,
    items_of,
    members_of,
    record_fields,
)
from flowfabric.util.classes import is_a

_VALUES_MAX: Final = 1_000
"""How many values among a call's arguments are searched for the classes that a reason names."""
_NAMES_SHOWN: Final = 12


class Drift:
    """The calls that have drifted in one handler run."""

    def __init__(self, journal: Journal) -> None:
        self._journal, self._first, self._causes = journal, "", ""
        self.calls: list[JournalKey] = []
        self.hold = DriftHold(journal)
        self._unreported: list[JournalKey] = []
        self._reported: set[JournalKey] = set()
        self._reports = 0
        self._writing = asyncio.Lock()
        while entry := journal.recorded.get((DRIFT_NAME, self._reports)):
            self._reported.update(drifted_calls_in(entry.value))
            self._reports += 1

    def add(self, journal_key: JournalKey, arguments: Any) -> None:
        """Take note of a call that has drifted."""
        if not self.calls and self._journal.is_strict:
            self._first, self._causes = self._journal.shown(journal_key), _possible_causes(arguments)
        self.calls.append(journal_key)
        if journal_key not in self._reported:
            self._unreported.append(journal_key)

    @property
    def reason(self) -> str:
        """The reason for which a strict run is held back."""
        return (
            f"drift: {drift_message(self._first, len(self.calls))}. A repair outside the handler's own "
            f"function also needs a new `version`, or a waiver. {self._causes}"
        )

    @property
    def if_waived(self) -> str:
        """The effect of a waiver."""
        return (
            f"{self._first} returns its recorded result and does not run with the new arguments, so an item "
            "of a loop may be skipped and another repeated"
        )

    async def report(self) -> None:
        """Store the new calls, and hold a strict handler back."""
        lease = self._journal.leased.lease
        is_held = bool(self.calls) and self._journal.is_strict
        if self._unreported or is_held:
            await uninterrupted(self.store())
        elif not lease.is_rehearsal:
            await self.store()
        if is_held:
            lease.hold_back(self.reason, if_waived=self.if_waived)

    async def store(self) -> None:
        """Store the hold-back, and the calls that no run has reported yet, which publishes their events."""
        async with self._writing:
            await self.hold.store(self.calls)
            while keys := self._unreported[:DRIFTED_CALLS_MAX]:
                calls = tuple(DriftedCall(name=name, ordinal=ordinal) for name, ordinal in keys)
                await self._journal.record_marker(
                    (DRIFT_NAME, self._reports), Role.DRIFT, [*map(list, keys)], drifted_calls=calls
                )
                del self._unreported[: len(keys)]
                self._reports += 1


def _possible_causes(arguments: Any) -> str:
    """Name the arguments' classes and default-factory fields, but no values, which may be secret."""
    values = list(arguments[:_VALUES_MAX]) if type(arguments) in (list, tuple) else [arguments]
    for value in values:
        inner: Any
        if (fields := value.arguments if is_a(value, BoundCall) else record_fields(value)) is not None:
            inner = fields.values()
        elif is_a(value, MAPPINGS):
            inner = items_of(value).values()
        else:
            inner = members_of(value) if is_a(value, SEQUENCES + SETS) else ()
        values.extend(islice(inner, min(_VALUES_MAX // 10, _VALUES_MAX - len(values))))
    kinds = list(dict.fromkeys(type(value) for value in values if value is not None))
    filled = [f"{kind.__name__}.{name}" for kind in kinds for name in _factory_fields(kind)]
    classes = ", ".join(kind.__name__ for kind in kinds[:_NAMES_SHOWN]) or "None"
    factories = f"; a default factory fills {', '.join(filled[:_NAMES_SHOWN])}" if filled else ""
    return (
        f"The arguments contain {classes}{factories}. A recorded error's traceback also differs in a re-run"
    )


def _factory_fields(kind: type) -> list[str]:
    """Return the names of the fields that have a default factory."""
    if fields := getattr(kind, "__pydantic_fields__", None):
        return [name for name, field in fields.items() if field.default_factory]
    if dataclasses.is_dataclass(kind):
        return [one.name for one in dataclasses.fields(kind) if callable(one.default_factory)]
    if issubclass(kind, msgspec.Struct):
        with suppress(Exception):  # It evaluates the class's annotations.
            return [one.name for one in msgspec.structs.fields(kind) if callable(one.default_factory)]
    return [one.name for one in getattr(kind, "__attrs_attrs__", ()) if hasattr(one.default, "factory")]
