"""Which scopes of the eligible index a worker can serve, and how to walk past the others.

A scope is a namespace, a lane, and what its work requires, in order: a handler for its kind and
version, and capabilities. The scopes a worker serves lie scattered among those it does not. From any scope,
``behind`` tells the next place where one that it serves can be, so a walk costs as many reads as there
are places to look at, and not as there are scopes.
"""

from __future__ import annotations

from bisect import bisect_right
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from flowfabric.core.indexes import DIGEST_MARK, ELIGIBLE, SEPARATOR, scope_of
from flowfabric.core.records import HANDLER, VERSION_MARK, Execution, handler_for, key_for

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from flowfabric.stores.base import Store

LAST: Final = "\x7f"
"""Sorts behind every lane of a namespace: lanes are made of printable ASCII."""
BEHIND: Final = " "
"""The least character of a name. After a part of a scope it sorts behind all scopes with this part."""
NO_HANDLER: Final = HANDLER + "\U0010ffff"
"""Sorts behind all handlers, and before the requirements that name none."""

REQUIREMENTS_MAX: Final = 1_024
"""How many digests are remembered."""


class QueueMatcher:
    """The scopes of some lanes, of one namespace or of all, that a worker can serve.

    Args:
        namespace: whose work; None for that of all.
        lanes: from which it claims.
        capabilities: what it offers.
        kinds: what it has handlers for; empty for a worker that takes everything.
        versions: the versions of these handlers, as a mapping or as pairs; 1 where absent.

    >>> reach = QueueMatcher("tenant", ["lane"], {"cpu", "gpu"}, {"mail"})
    >>> reach.serves(scope_of("tenant", "lane", " mail", "gpu", ""))
    True
    >>> reach.behind(scope_of("tenant", "lane", " fax", "")) == scope_of("tenant", "lane", " mail")
    True
    """

    def __init__(
        self,
        namespace: str | None,
        lanes: Iterable[str],
        capabilities: Iterable[str],
        kinds: Iterable[str] = (),
        versions: Mapping[str, int] | Iterable[tuple[str, int]] = (),
    ) -> None:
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
        """What all scopes within reach begin with."""
        if self.namespace is None:
            return ""
        return (
            scope_of(self.namespace, *self.lanes, "") if len(self.lanes) == 1 else self.namespace + SEPARATOR
        )

    @property
    def start(self) -> str | None:
        """A place with no scope within reach before it, or None to start at the prefix."""
        if self.namespace is None or len(self.lanes) == 1:
            return None
        return scope_of(self.namespace, self.lanes[0])

    def serves(self, scope: str, requirements: Mapping[str, Collection[str]] = MappingProxyType({})) -> bool:
        """Whether a scope is within reach.

        Args:
            scope: the scope.
            requirements: the capabilities that digests stand for. One that is not known is out of reach.
        """
        namespace, lane, handler, required = _parts(scope)
        return (
            self.namespace in (None, namespace)
            and lane in self.lanes
            and self._handles(handler)
            and self._offered.issuperset(requirements.get(required[0], required) if required else ())
        )

    def may_serve(self, scope: str) -> bool:
        """Whether a scope is within reach, or has a digest and so may be."""
        known = self._may_serve.get(scope)
        if known is None:
            if len(self._may_serve) >= REQUIREMENTS_MAX:
                self._may_serve.clear()
            known = self._may_serve[scope] = self.serves(scope, {_digest_of(scope) or "": ()})
        return known

    def behind(self, scope: str) -> str | None:
        """The last place behind a scope before the next one within reach; None if none can follow."""
        namespace, lane, handler, required = _parts(scope)
        if lane in self.lanes:
            if not self._handles(handler):
                return scope_of(namespace, lane, self._next_handler(*handler))
            if required and required[0].startswith(DIGEST_MARK):
                return scope  # the next digest may stand for anything
            if self._offered.issuperset(required):
                return scope
            offered = self._next_offer(required)
            if offered is not None:
                return scope_of(namespace, lane, *handler, *offered)
            if handler:
                return scope_of(namespace, lane, *handler) + BEHIND
        following = _next(self.lanes, lane)
        if following is not None:
            return scope_of(namespace, following)
        return scope_of(namespace, LAST) if self.namespace is None else None

    def _handles(self, handler: list[str]) -> bool:
        if not self._versions or not handler:
            return True
        name, _, version = handler[0].partition(VERSION_MARK)
        return name in self._versions and int(version or 1) <= self._versions[name]

    def _next_handler(self, handler: str) -> str:
        """Where to go on after a handler that the worker lacks, or has only in an earlier version."""
        if handler.partition(VERSION_MARK)[0] in self._versions:
            return handler + BEHIND
        return _next(self.handlers, handler) or NO_HANDLER

    def _next_offer(self, required: list[str]) -> list[str] | None:
        """The least list of offered capabilities that sorts behind a list with one that is not."""
        place = next(place for place, name in enumerate(required) if name not in self._offered)
        for common in range(place, -1, -1):
            following = _next(self.capabilities, required[common])
            if following is not None:
                return [*required[:common], following]
        return None


def kind_in(scope: str) -> str:
    """The kind that a scope names, which is a digest for a long one; empty if it names none."""
    return "".join(_parts(scope)[2]).removeprefix(HANDLER).partition(VERSION_MARK)[0]


def _parts(scope: str) -> tuple[str, str, list[str], list[str]]:
    """Namespace, lane, the handler if the scope names its kind, and the capabilities or their digest."""
    namespace, lane, *required = scope.split(SEPARATOR)[:-1]
    handlers = int(bool(required) and required[0].startswith(HANDLER))
    return namespace, lane, required[:handlers], required[handlers:]


class Requirements:
    """What the digests in scopes stand for: long lists of capabilities. One for each engine.

    All work of a scope requires the same, so the first of it tells.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.known: dict[str, tuple[str, ...]] = {}

    async def learn(self, scopes: Iterable[str]) -> None:
        """Look up what is not known. What somebody takes meanwhile is looked up the next time."""
        unknown = [scope for scope in scopes if (digest := _digest_of(scope)) and digest not in self.known]
        heads = [row for scope in unknown for row in await self._store.read_index(ELIGIBLE, scope, limit=1)]
        if not heads:
            return
        for _, _, execution in (await self._store.load(key_for(Execution, one) for _, one in heads)).rows:
            if isinstance(execution, Execution) and execution.requirement:
                self.known[execution.requirement] = execution.capabilities
        while len(self.known) > REQUIREMENTS_MAX:
            del self.known[next(iter(self.known))]


def _digest_of(scope: str) -> str | None:
    """The digest in the place of a scope's capabilities, if there is one."""
    required = _parts(scope)[3] if DIGEST_MARK in scope else None
    return required[0] if required and required[0].startswith(DIGEST_MARK) else None


def _next(names: tuple[str, ...], name: str) -> str | None:
    """The least of the sorted names that is greater than ``name``."""
    place = bisect_right(names, name)
    return names[place] if place < len(names) else None
