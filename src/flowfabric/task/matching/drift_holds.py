"""The stored hold-back of a drifted run, which outlasts deployments that leave the handler as it is.

Each entry replaces the one before it, and one without calls ends the hold-back. The entries have the role
``DRIFT`` and a name of their own, so the servers of format 5 accept them and its workers ignore them.

Another minor version of Python also ends the hold-back.
"""

import dis
from bisect import bisect_left
from collections.abc import Sequence
from functools import cached_property, lru_cache
from types import CodeType
from typing import Final

from flowfabric.core.journal.roles import DRIFT_HOLD_NAME, JournalKey, Role, call_digest
from flowfabric.task.journal.journal import Journal
from flowfabric.task.journal.step_values import step_value
from flowfabric.task.matching.fingerprints import digest_of

HELD_CALLS_MAX: Final = 1_000
"""How many of a run's drifted calls are stored. Later ones do not keep it held back after a deployment."""


class DriftHold:
    """The calls for which a run is held back, as digests of their keys."""

    def __init__(self, journal: Journal) -> None:
        self._journal, self._count = journal, 0
        while (DRIFT_HOLD_NAME, self._count) in journal.recorded:
            self._count += 1
        last = journal.recorded.get((DRIFT_HOLD_NAME, self._count - 1))
        stored: list[int] = [0] if last is None else step_value(last, list[int])
        self._stored_basis, self._calls = stored[0], set(stored[1:])
        self._fitting: set[int] = set()

    def covers(self, journal_key: JournalKey) -> bool:
        """Return whether a call must have its recorded arguments, even after a deployment."""
        return self._is_in_force and call_digest(journal_key) in self._calls

    def note_fit(self, journal_key: JournalKey) -> None:
        """Take note of a recorded call that has not drifted in this run."""
        if self.covers(journal_key):
            self._fitting.add(call_digest(journal_key))

    async def store(self, drifted: Sequence[JournalKey]) -> None:
        """Store the calls that hold the run back now, if they differ from the stored ones."""
        calls = self._calls - self._fitting if self._is_in_force else set()
        if self._journal.is_strict:
            calls.update(map(call_digest, drifted[:HELD_CALLS_MAX]))
        if calls != self._calls or (calls and not self._is_in_force):
            value = [self._basis, *sorted(calls)]
            await self._journal.record_marker((DRIFT_HOLD_NAME, self._count), Role.DRIFT, value)
            self._stored_basis, self._calls, self._count = self._basis, calls, self._count + 1

    @property
    def _is_in_force(self) -> bool:
        return bool(self._calls) and self._journal.is_strict and self._stored_basis == self._basis

    @cached_property
    def _basis(self) -> int:
        journal, claim = self._journal, self._journal.claim
        code = None if journal.handler is None else journal.handler.origin.code
        facts = code and _code_digest(code), journal.version, claim.execution_id, claim.input_revision
        return journal.leased.stored_fingerprint(digest_of("hold", facts))


@lru_cache(256)
def _code_digest(code: CodeType) -> int:
    """Hash a function's instructions. Its file cannot be used: a deployment may have replaced it already."""
    instructions = [one for one in dis.get_instructions(code) if one.opname not in ("NOP", "EXTENDED_ARG")]
    offsets = [one.offset for one in instructions]
    parts: list[tuple[str, object]] = []
    for one in instructions:
        value = one.argval
        if one.opname == "STORE_NAME" and value == "__firstlineno__":
            parts.pop()  # The body of a class stores its own position.
        elif one.opcode in dis.hasjrel:
            parts.append((one.opname, bisect_left(offsets, value)))
        elif isinstance(value, CodeType):
            parts.append((one.opname, _code_digest(value)))
        else:
            parts.append(
                (one.opname, sorted(map(ascii, value)) if type(value) is frozenset else ascii(value))
            )
    return digest_of("code", parts)
