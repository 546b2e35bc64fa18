"""Variants: calls from a handler's own threads that have equal arguments, but other traits.

A trait is a value that may select the result, as an account does, or may change between runs, as a rotated
key does. Threads make their calls in any order, so each variant gets a name of its own. Its traits are stored
before its first call begins, and a re-run finds the variant by them:

1. A call belongs to the variant that has exactly its traits.
2. Otherwise, it belongs to a variant of the same account from which it differs only in traits that tell no
   variants apart, unless another thread soon asks for that variant with fewer differences.
3. Otherwise it is new. If it has an effect and might be a recorded variant with a changed trait, it waits
   until another call has asked for that variant. The execution is held back if none does.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NoReturn, TypeAlias

from flowfabric.contracts.journal import FORMAT_5, ChangedCall
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.reruns.branches import Try, current_tries
from flowfabric.reruns.calls import engine_code
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import Journal

Traits: TypeAlias = frozenset[tuple[str, str]]
"""The names of a call's traits, each with a digest of its value."""

PATIENCE_S: Final = 10.0
"""How long a new call with an effect waits for other threads to ask for the recorded variants."""
CHANGE_PATIENCE_S: Final = 2.0
"""How long a run waits for a trait's earlier value, before it accepts that this trait has changed."""
POLL_S: Final = 0.01


@dataclass
class _Group:
    """The variants of one call.

    Attributes:
        owner: the key of the first variant's first call, to which all traits are attached.
        traits: the traits of each variant, by its number.
        distinctive: the names of the traits in which the variants of earlier runs differ.
        unasked: the numbers of the variants of earlier runs that this run has not asked for.
        awaited: those of them that have results.
        numbers: the number of the variant for each set of traits in this run.
        asking: the traits of the calls that wait to take a variant with other traits.
        changes: for each variant that a call with other traits has taken, the names of those traits.
        stored: how many variants are in the journal.
    """

    owner: JournalKey
    traits: list[Traits]
    distinctive: set[str]
    unasked: dict[Traits, int]
    awaited: set[int]
    stored: int
    numbers: dict[Traits, int] = field(default_factory=dict)
    asking: set[Traits] = field(default_factory=set)
    changes: dict[Traits, set[str]] = field(default_factory=dict)
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass(frozen=True)
class Variant:
    """The variant of one call. ``suffix`` extends the call's name."""

    suffix: str
    _journal: Journal
    _group: _Group

    async def store(self) -> None:
        """Store the traits of the call's variants. A single variant without traits needs no entry."""
        group = self._group
        async with group.writing:
            while group.stored < len(group.traits) and any(group.traits):
                marker = attachment_key(group.owner, Role.VARIANT, group.stored)
                await self._journal.record_marker(marker, Role.VARIANT, dict(group.traits[group.stored]))
                group.stored += 1


class Variants:
    """The variants of all calls in one handler run."""

    def __init__(self, journal: Journal, is_account: Callable[[str], bool]) -> None:
        self._journal, self._is_account = journal, is_account
        self._changed_names: set[str] = set()
        self._groups: dict[tuple[str, tuple[Try, ...]], _Group] = {}
        earlier = defaultdict(list)
        for journal_key, entry in journal.recorded.items():
            if entry.role == Role.VARIANT:
                earlier[entry.name].append(self._stored_traits(journal_key))
        self._distinctive = {trait for variants in earlier.values() for trait in _differences(variants)}
        self._unchanged: set[tuple[str, str]] = set()
        """The traits that have told the variants of any call apart, and that this run has used too."""

    async def choose(self, name: str, traits: Traits, *, has_effect: bool) -> Variant:
        """Return the variant of the next call with a name.

        Raises:
            HeldBackInterrupt: it is unknown which result belongs to the call.
        """
        group = self._group_of(name)
        self._unchanged |= traits & self._distinctive
        earlier = None if traits in group.numbers else self._match(group, traits)
        if earlier is not None and not _names(earlier ^ traits) <= self._changed_names:
            group.asking.add(traits)
            await _wait_until(lambda: self._match(group, traits) is None, CHANGE_PATIENCE_S)
            group.asking.discard(traits)

        is_first_call = traits not in group.numbers
        if is_first_call and (earlier := self._match(group, traits)) is not None:
            number = group.numbers[traits] = group.unasked.pop(earlier)
            group.awaited.discard(number)
            if changed := _names(earlier ^ traits):
                group.changes[earlier] = changed
                self._changed_names |= changed
                self._report_reuse(name + _suffix(number))
            return Variant(_suffix(number), self._journal, group)
        if is_first_call and any(_names(one ^ traits) < names for one, names in group.changes.items()):
            self._hold_back(name, group, traits)  # Its result has gone to a less similar call.

        is_new = is_first_call or not self._has_outcome(name + _suffix(group.numbers[traits]))
        if is_new and has_effect:
            similar = {n for n in group.awaited if not self._is_other_call(group.traits[n], traits)}
            if not await _wait_until(lambda: similar.isdisjoint(group.awaited), PATIENCE_S):
                self._hold_back(name, group, traits)
        if traits not in group.numbers:
            group.numbers[traits] = len(group.traits)
            group.traits.append(traits)
        return Variant(_suffix(group.numbers[traits]), self._journal, group)

    def _report_reuse(self, name: str) -> None:
        """Publish, once for a call, that it gets a recorded result although its traits have changed."""
        journal, key = self._journal, self._journal.peek_key(name)
        if key in journal.recorded and journal.claim.journal_format >= FORMAT_5:
            marker = attachment_key(attachment_key(key, Role.VARIANT, 0), Role.VARIANT, 0)
            event = ChangedCall(name=key[0], ordinal=key[1], is_reused=True)
            report = partial(journal.record_marker, marker, Role.VARIANT, {}, changed_call=event)
            journal.root_log.cleanups.append(report)

    def _group_of(self, name: str) -> _Group:
        journal = self._journal
        owner = journal.peek_key(name)[0], 0
        scope = owner[0], tuple(current_tries())  # A step's next try makes its calls again, as a re-run does.
        if scope not in self._groups:
            stored = journal.count(owner, Role.VARIANT)
            traits = [self._stored_traits(attachment_key(owner, Role.VARIANT, n)) for n in range(stored)]
            if not traits and self._has_outcome(name):
                traits.append(frozenset())
            keys = [journal.peek_key(name + _suffix(number)) for number in range(len(traits))]
            self._groups[scope] = _Group(
                owner=owner,
                traits=traits,
                distinctive=_names(_differences(traits)),
                unasked={one: number for number, one in enumerate(traits)},
                awaited={number for number, key in enumerate(keys) if key in journal.recorded},
                stored=stored,
            )
        return self._groups[scope]

    def _match(self, group: _Group, traits: Traits) -> Traits | None:
        """Return the traits that a call had in an earlier run, or None."""
        if traits in group.unasked:
            return traits
        for earlier in group.unasked:
            changed = _names(earlier ^ traits)
            if (earlier - traits) & self._unchanged or changed & group.distinctive:
                continue
            has_closer_call = any(_names(earlier ^ other) < changed for other in group.asking)
            if not (has_closer_call or self._is_other_call(earlier, traits)):
                return earlier
        return None

    def _is_other_call(self, earlier: Traits, traits: Traits) -> bool:
        """Return whether the two name different accounts. A deployment may add or drop such a trait."""
        return any(map(self._is_account, _names(earlier - traits) & _names(traits)))

    def _has_outcome(self, name: str) -> bool:
        journal_key = self._journal.peek_key(name)
        return journal_key in self._journal.recorded or self._journal.count(journal_key, Role.FAILURE) > 0

    def _stored_traits(self, journal_key: JournalKey) -> Traits:
        return frozenset(self._journal.value_of(self._journal.recorded[journal_key], dict[str, str]).items())

    def _hold_back(self, name: str, group: _Group, traits: Traits) -> NoReturn:
        names = ", ".join(sorted(_names(_differences([*group.traits, *group.numbers, traits]))))
        self._journal.leased.hold_back(
            Rule.TASKS.cited(
                f"the handler's own threads have made calls {name!r} that differ only in: {names}. "
                "It is unknown which recorded result belongs to which call",
                "Restore the earlier values, or make the calls with task.map and replay the "
                "run from the start",
            )
        )


async def _wait_until(condition: Callable[[], bool], patience_s: float) -> bool:
    deadline = time.monotonic() + patience_s
    with engine_code():
        while not condition() and time.monotonic() < deadline:  # noqa: ASYNC110 - any call may change it
            await asyncio.sleep(POLL_S)
    return condition()


def _suffix(number: int) -> str:
    return f" {number + 1}" if number else ""


def _differences(variants: list[Traits]) -> Traits:
    """Return the traits that some variants have, and others lack."""
    return frozenset.union(*variants) - frozenset.intersection(*variants) if variants else frozenset()


def _names(traits: Traits) -> set[str]:
    return {name for name, _ in traits}
