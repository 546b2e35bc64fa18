"""Finding the queues that a worker can serve, without reading the names of all queues.

Each queue is a named section, or scope, of the ``eligible`` index. The name consists of a namespace, a lane,
the required handler (kind, version and journal format), and the required capabilities. In sort order, the
queues that a worker serves are scattered among the others. Given any queue's name, ``skip_after`` returns the
next position at which such a queue could exist. The number of reads in a scan therefore depends on the number
of these positions, not on the total number of queues.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from flowfabric.core.indexes import DIGEST_MARK, ELIGIBLE, SEPARATOR, index_scope
from flowfabric.core.journal.journal_formats import ALL_FORMATS
from flowfabric.core.records import HANDLER, VERSION_MARK, Execution, handler_for, key_for
lazy from flowfabric.stores.base import Store

LAST: Final = "\x7f"
"""A string that sorts after every lane name, since lane names are printable ASCII."""
AFTER_PREFIX: Final = " "
"""The lowest character that a name can contain.

Appending it to a prefix gives a cursor that skips every queue whose name consists of that prefix and further
parts.
"""
NO_HANDLER: Final = HANDLER + "\U0010ffff"
"""A string that sorts after every handler requirement and before every capability name.

A scan uses it to skip to the queues that require no particular handler.
"""

REQUIREMENTS_MAX: Final = 1_024
"""The maximum number of entries in each cache of queue requirements."""


class QueueMatcher:
    """Tests whether a worker can serve a queue. A queue is identified by its index scope.

    Args:
        namespace: the worker's namespace, or None for all namespaces.
        lanes: the lanes that the worker claims from.
        capabilities: the capabilities that the worker offers.
        kinds: the kinds that the worker has handlers for; empty to accept every kind.
        versions: the version of each handler, as a mapping or as pairs. The default is 1.
        journal_formats: the journal formats that the worker reads.

    >>> matcher = QueueMatcher("tenant", ["lane"], {"cpu", "gpu"}, {"mail"})
    >>> matcher.serves(index_scope("tenant", "lane", " mail", "gpu", ""))
    True
    >>> unserved = index_scope("tenant", "lane", " fax", "")
    >>> matcher.skip_after(unserved) == index_scope("tenant", "lane", " mail")
    True
    """

    def __init__(  # noqa: PLR0917 - the planner uses the tuple of arguments as a key
        self,
        namespace: str | None,
        lanes: Iterable[str],
        capabilities: Iterable[str],
        kinds: Iterable[str] = (),
        versions: Mapping[str, int] | Iterable[tuple[str, int]] = (),
        journal_formats: Collection[int] = ALL_FORMATS,
    ) -> None:
        self._journal_formats = journal_formats
        self._may_serve: dict[str, bool] = {}
        self.namespace = namespace
        self.lanes = tuple(sorted(set(lanes)))
        self.capabilities = tuple(sorted(set(capabilities)))
        by_kind = dict(versions)
        self._versions = {handler_for(kind): by_kind.get(kind, 1) for kind in kinds}
        self.handlers = tuple(sorted(self._versions))
        self._offered = frozenset(self.capabilities)

    @property
    def prefix(self) -> str:
        """The prefix shared by the scopes of all queues that the worker can serve."""
        if self.namespace is None:
            return ""
        return (
            index_scope(self.namespace, *self.lanes, "")
            if len(self.lanes) == 1
            else self.namespace + SEPARATOR
        )

    @property
    def start(self) -> str | None:
        """The cursor at which a scan for the worker's queues starts, or None to start at ``prefix``."""
        if self.namespace is None or len(self.lanes) == 1:
            return None
        return index_scope(self.namespace, self.lanes[0])

    def serves(self, scope: str, requirements: Mapping[str, Collection[str]] = frozendict()) -> bool:
        """Return whether the worker can run the executions in a queue.

        Args:
            scope: the queue's index scope.
            requirements: a map from digests to the long capability lists that they abbreviate. A queue whose
                digest is not in the map never matches.
        """
        namespace, lane, handler, required = _parts(scope)
        return (
            self.namespace in (None, namespace)
            and lane in self.lanes
            and self._handles(handler)
            and self._offered.issuperset(requirements.get(required[0], required) if required else ())
        )

    def may_serve(self, scope: str) -> bool:
        """Return whether the worker might be able to serve a queue.

        If the queue's required capabilities are abbreviated as a digest, the worker is assumed to have them.
        """
        known = self._may_serve.get(scope)
        if known is None:
            if len(self._may_serve) >= REQUIREMENTS_MAX:
                self._may_serve.clear()
            known = self._may_serve[scope] = self.serves(scope, {_digest_of(scope) or "": ()})
        return known

    def skip_after(self, scope: str) -> str | None:
        """Return the cursor from which to continue a scan of queues that has reached ``scope``.

        The cursor skips queues that the worker cannot serve. It is None if the worker can serve no later
        queue.
        """
        namespace, lane, handler, required = _parts(scope)
        if lane in self.lanes:
            if not self._handles(handler):
                return index_scope(namespace, lane, self._next_handler(*handler))
            if required and required[0].startswith(DIGEST_MARK):
                # Skip nothing, because the digest in the next scope could stand for any capabilities.
                return scope
            if self._offered.issuperset(required):
                return scope
            offered = self._next_offer(required)
            if offered is not None:
                return index_scope(namespace, lane, *handler, *offered)
            if handler:
                return index_scope(namespace, lane, *handler) + AFTER_PREFIX
        following = _next(self.lanes, lane)
        if following is not None:
            return index_scope(namespace, following)
        return index_scope(namespace, LAST) if self.namespace is None else None

    def _handles(self, handler: list[str]) -> bool:
        if not handler:
            return True
        name, _, marks = handler[0].partition(VERSION_MARK)
        version, _, journal_format = marks.partition(VERSION_MARK)
        if journal_format and int(journal_format) not in self._journal_formats:
            return False
        return not self._versions or (name in self._versions and int(version or 1) <= self._versions[name])

    def _next_handler(self, handler: str) -> str:
        """Return the position at which a scan of queues continues after an unsupported handler.

        A handler is unsupported if the worker lacks it, its version or its journal format.
        """
        if not self._versions or handler.partition(VERSION_MARK)[0] in self._versions:
            return handler + AFTER_PREFIX
        return _next(self.handlers, handler) or NO_HANDLER

    def _next_offer(self, required: list[str]) -> list[str] | None:
        """Return the first combination of the worker's capabilities that sorts after ``required``, or None.

        ``required`` must contain a capability that the worker lacks.
        """
        unmet = next(index for index, name in enumerate(required) if name not in self._offered)
        for common in range(unmet, -1, -1):
            following = _next(self.capabilities, required[common])
            if following is not None:
                return [*required[:common], following]
        return None


def kind_in(scope: str) -> str:
    """Return the handler kind that appears in a queue's name, or "" if there is none.

    A long kind is abbreviated to a digest in the queue's name, in which case the digest is returned.
    """
    return "".join(_parts(scope)[2]).removeprefix(HANDLER).partition(VERSION_MARK)[0]


def _parts(scope: str) -> tuple[str, str, list[str], list[str]]:
    """Split a scope into namespace, lane, handler (if any), and capabilities or their digest."""
    namespace, lane, *required = scope.split(SEPARATOR)[:-1]
    handlers = int(bool(required) and required[0].startswith(HANDLER))
    return namespace, lane, required[:handlers], required[handlers:]


class Requirements:
    """An engine's cache of the long capability lists that queue scopes abbreviate as digests.

    All executions in a queue have the same requirements, so a digest is resolved by loading the queue's first
    execution.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.known: dict[str, tuple[str, ...]] = {}

    async def learn(self, scopes: Iterable[str]) -> None:
        """Look up and cache the capability lists for any unknown digests in these queue scopes.

        If a queue has become empty, its digest stays unknown until a later call.
        """
        unknown = [scope for scope in scopes if (digest := _digest_of(scope)) and digest not in self.known]
        heads = [row for scope in unknown for row in await self._store.read_index(ELIGIBLE, scope, limit=1)]
        if not heads:
            return
        for _, _, execution in (
            await self._store.load(key_for(Execution, member) for _, member in heads)
        ).rows:
            if isinstance(execution, Execution) and execution.requirement:
                self.known[execution.requirement] = execution.capabilities
        while len(self.known) > REQUIREMENTS_MAX:
            del self.known[next(iter(self.known))]


def _digest_of(scope: str) -> str | None:
    """Return the digest that abbreviates a queue scope's capabilities, or None if there is no digest."""
    required = _parts(scope)[3] if DIGEST_MARK in scope else None
    return required[0] if required and required[0].startswith(DIGEST_MARK) else None


def _next(names: tuple[str, ...], name: str) -> str | None:
    """Return the first of the sorted names that is greater than ``name``, or None."""
    index = bisect_right(names, name)
    return names[index] if index < len(names) else None
