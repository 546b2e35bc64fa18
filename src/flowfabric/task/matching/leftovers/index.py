"""The index through which a call finds the leftovers that look like it, in a time that does not grow."""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import TypeAlias

from flowfabric.core.journal.roles import JournalKey, enclosing_paths, split
from flowfabric.task.matching.call_values import AFFIX, ATTRIBUTE, Values, differences, plain_digest
from flowfabric.task.matching.leftovers.log import Leftover, LeftoverLog, Line, unnumbered

_Selection: TypeAlias = frozenset[tuple[int, int]]
_Scope: TypeAlias = tuple[str | None, str]
"""The names under which a leftover may be reused: one name, or an unnumbered name below a path."""


class Alike:
    """Leftovers of one line whose values are equal as far as they count.

    Attributes:
        members: all of them, in the order of their calls.
        by_digest: the first of them for each ``plain_digest`` of the failed attempt or the rehearsal.
    """

    def __init__(self, log: LeftoverLog) -> None:
        self.members: list[Leftover] = []
        self.by_digest: dict[int, Leftover] = {}
        self._log = log
        self._queues: dict[tuple[int | None, str | None], deque[Leftover]] = defaultdict(deque)

    def add(self, one: Leftover, digests: Iterable[int] = ()) -> None:
        """Add the next leftover."""
        self.members.append(one)
        for digest in (None, *digests):
            self._queues[digest, one.use[0]].append(one)
            self._queues[digest, None].append(one)
            if digest is not None:
                self.by_digest.setdefault(digest, one)

    def first_free(self, name: str, digest: int | None = None) -> Iterator[Leftover]:
        """Yield the first free leftover with the digest, if given: in a call's own branch, and in any."""
        for key in ((digest, name), (digest, None)):
            queue = self._queues.get(key)
            while queue and queue[0].key in self._log.choices:
                queue.popleft()
            if queue:
                yield queue[0]


class LineIndex:
    """The leftovers that one line has made under one name.

    Plain values count unless they vary. An attribute counts if it tells otherwise equal calls apart.

    Attributes:
        all: the leftovers, whatever their values are.
    """

    def __init__(self, log: LeftoverLog, line: Line, leftovers: list[Leftover]) -> None:
        self.line, self.all, self.varying_count = line, Alike(log), len(line.varying)
        self._plain: set[int] = set()
        ignored = ATTRIBUTE if line.is_measured else ATTRIBUTE | AFFIX
        for one in leftovers:
            self.all.add(one)
            self._plain.update(path for values in one.values for path in values if not path & ignored)
        equal: dict[_Selection, list[tuple[Leftover, Values]]] = defaultdict(list)
        for one in leftovers:
            for values in one.values:
                equal[self._counted(values)].append((one, values))
        self._telling = {
            key: {path for _, values in calls for path in differences(values, calls[0][1])}
            for key, calls in equal.items()
        }
        for failed in line.failed[:1]:
            if (key := self._counted(failed.values)) in equal:
                self._telling[key] |= differences(failed.values, equal[key][0][1])
        self._alike: dict[object, Alike] = defaultdict(lambda: Alike(log))
        for calls in equal.values():
            for one, values in calls:
                self._alike[self._key_of(values)].add(
                    one, {plain_digest(values), *log.rehearsed.get(one.key, ())}
                )

    def find(self, values: Values) -> Alike | None:
        """Return the leftovers that look like a call with these values."""
        return self._alike.get(self._key_of(values))

    def _counted(self, values: Values) -> _Selection:
        # A collection that varies may have members that neither the attempt nor its rehearsal has seen.
        varying = self.line.varying
        return frozenset(item for item in values.items() if item[0] in self._plain and item[0] not in varying)

    def _key_of(self, values: Values) -> tuple[_Selection, _Selection]:
        plain, varying = self._counted(values), self.line.varying
        telling = self._telling.get(plain, ())
        return plain, frozenset(
            (path, one)
            for path, one in values.items()
            if path & ATTRIBUTE and path in telling and path not in varying
        )


class LeftoverIndex:
    """The leftovers of one journal. The index for a name is built when a call first needs it.

    A branch that was started after the failure may have another number in the retry, so such numbers do not
    count as part of a name.
    """

    def __init__(self, log: LeftoverLog) -> None:
        self._log = log
        self._keys: dict[_Scope, set[JournalKey]] = defaultdict(set)
        self._built: dict[_Scope, list[LineIndex]] = {}
        self._scopes: dict[JournalKey, _Scope] = {}
        self.add(one for leftovers in log.marked.values() for one in leftovers.values())

    def add(self, leftovers: Iterable[Leftover]) -> None:
        """Add leftovers that the log has gained or replaced."""
        for one in leftovers:
            name = one.use[0]
            scope = (None, name) if split(name)[0] == one.path else (one.path, unnumbered(name))
            earlier, self._scopes[one.key] = self._scopes.get(one.key, scope), scope
            self._keys[earlier].discard(one.key)
            self._keys[scope].add(one.key)
            self._built.pop(earlier, None)
            self._built.pop(scope, None)

    def lines_for(self, name: str) -> list[LineIndex]:
        """Return the leftovers that a call with this name may reuse, by line."""
        scopes: list[_Scope] = [(None, name)]
        if self._keys and (path := split(name)[0]):
            scopes += [(outer, unnumbered(name)) for outer in dict.fromkeys(("", *enclosing_paths(path)))]
        return [lines for scope in scopes if scope in self._keys for lines in self._lines_in(scope)]

    def _lines_in(self, scope: _Scope) -> list[LineIndex]:
        log, built = self._log, self._built.get(scope)
        if built is None or any(len(one.line.varying) != one.varying_count for one in built):
            by_line: dict[Line, list[Leftover]] = defaultdict(list)
            for key in sorted(self._keys[scope], key=log.numbers.__getitem__):
                by_line[log.lines[key]].append(log.marked[key[0]][key[1]])
            built = self._built[scope] = [LineIndex(log, line, own) for line, own in by_line.items()]
        return built
