"""Reading a queue without the executions of the quota keys that are at their limit.

The ``eligible_by_key`` index lists a keyed queue again as a tree: by the first digit of each key's digest, by
the first two digits, and by the whole digest. Every node is a scope in claim order. Merging the largest nodes
that contain no full key gives the rest of the queue in its exact order, and reads neither the full keys'
executions nor all keys.

Claims still block the skipped executions, because every claim pays for this search until all are blocked.
"""

import asyncio
import heapq
from collections.abc import Iterable
from itertools import chain, islice
from typing import Final

from flowfabric.core.indexes import ELIGIBLE, ELIGIBLE_BY_KEY, KEY_DIGITS, KEY_GROUP_DIGITS, KEYED, key_scope
lazy from flowfabric.stores.base import Store

DIGITS: Final = "0123456789abcdef"
NODES_MAX: Final = 512
"""The maximum number of nodes to merge. A queue that needs more is read with its full keys."""


class KeySearch:
    """One claim's search for executions behind those of full quota keys."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._digests: dict[str, str] = {}
        """The key digest of each execution that has been read."""
        self._full: set[str] = set()
        """The digests of the full keys, and of the groups that contain them."""
        self._listed: dict[str, list[str]] = {}
        """The scopes of single keys, by the prefix of their group."""
        self._pages: dict[str, tuple[int, list[tuple[int, str]]]] = {}
        """The limit and the rows of each node's latest read."""
        self._heads: dict[str, str] = {}
        """The executions that came first in a node, by key digest."""

    async def read(self, queue: str, after: tuple[int, str] | None, limit: int) -> list[tuple[int, str]]:
        """Return a queue's next rows, without those of the skipped keys."""
        if not queue.endswith(KEYED) or len(nodes := await self._nodes(queue, "")) > NODES_MAX:
            return await self._store.read_index(ELIGIBLE, queue, after=after, limit=limit)
        # A member is an execution id, a space and a digest, and "!" follows the space.
        cursor = None if after is None else (after[0], after[1] + "!")
        pages = await asyncio.gather(*(self._page(node, cursor, limit) for node in nodes))
        return [(order, member.partition(" ")[0]) for order, member in islice(heapq.merge(*pages), limit)]

    def skip_keys_of(self, execution_ids: Iterable[str]) -> None:
        """Leave the keys of these executions out of all further reads."""
        for digest in filter(None, map(self._digests.get, execution_ids)):
            self._full.update(digest[:digits] for digits in (*KEY_GROUP_DIGITS, KEY_DIGITS))

    def pop_heads(self) -> list[str]:
        """Return the first execution of each node read since the last call, unless its key is skipped."""
        heads, self._heads = self._heads, {}
        return [execution_id for digest, execution_id in heads.items() if digest not in self._full]

    async def _page(self, node: str, after: tuple[int, str] | None, limit: int) -> list[tuple[int, str]]:
        """Return a node's next rows. It is read again only once some of its rows have been used."""
        read_limit, page = self._pages.get(node, (0, []))
        if read_limit < limit or (page and after and page[0] <= after):
            page = await self._store.read_index(ELIGIBLE_BY_KEY, node, after=after, limit=limit)
            self._pages[node] = limit, page
            for position, (_, member) in enumerate(page):
                execution_id, _, digest = member.partition(" ")
                self._digests[execution_id] = digest
                if position == 0:
                    self._heads[digest] = execution_id
        return page

    async def _nodes(self, queue: str, group: str) -> list[str]:
        """Return scopes that together list a group's executions, except those of full keys."""
        if group and group not in self._full:
            return [key_scope(queue, len(group), group)]
        has_subgroups = len(group) + 1 in KEY_GROUP_DIGITS
        prefix = key_scope(queue, KEY_DIGITS, group)
        if prefix not in self._listed:
            limit = len(DIGITS) if has_subgroups else NODES_MAX + len(self._full)
            self._listed[prefix] = await self._store.index_scopes(ELIGIBLE_BY_KEY, prefix, limit=limit + 1)
        keys = self._listed[prefix]
        if has_subgroups and len(keys) > len(DIGITS):
            return list(chain(*await asyncio.gather(*(self._nodes(queue, group + one) for one in DIGITS))))
        return [scope for scope in keys if scope[-KEY_DIGITS:] not in self._full]
