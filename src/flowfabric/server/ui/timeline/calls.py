"""The tree of an execution's calls and branches, which is built from journal keys alone.

A long journal is therefore arranged and folded before any of its entries is loaded.
"""

import hashlib
import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.steps import RunningStep
from flowfabric.core.journal.roles import SUFFIXES, JournalKey, Role, attachment_role, owner_of, parts_of
from flowfabric.core.records import FailedSpan, JournalRecord, Waitpoint

UNFOLDED_MAX: Final = 24
"""The number of sibling rows above which repeated calls are folded."""
SIBLINGS_MAX: Final = 60
"""The number of sibling rows above which calls are folded although their names differ."""
REPEATS_MIN: Final = 3
NOTABLE_MAX: Final = 5
"""The number of failed or unfinished calls that stay outside a fold."""
NEIGHBOURS: Final = 8
"""The number of repeated calls on each side of a time range that are loaded, since they may reach into it."""

Source: TypeAlias = JournalRecord | Waitpoint | FailedSpan | RunningStep

_SUFFIXES: Final = tuple(SUFFIXES.values())
_IN_ONE_BRANCH: Final = re.compile(r"([^>/]*)/([0-9]+) > ([^>]*)")
_NUMBERS: Final = re.compile(r"[0-9a-f-]{8,}|\d+")


class Segment(msgspec.Struct, frozen=True, gc=False):
    """One level of a path: a call with its ordinal, or a branch with its position."""

    name: str
    number: int
    is_branch: bool = False


Path: TypeAlias = tuple[Segment, ...]

ROLLBACK: Final = Segment("", 0, is_branch=True)
"""The branch that holds the compensations, wherever they were registered."""


class Item(msgspec.Struct, eq=False, gc=False):
    """A stored fact about a call: a journal entry, or a wait or a try that has none."""

    key: JournalKey
    at: int
    path: Path = ()
    """The path of the call that the item belongs to, including that call."""
    call: JournalKey = ("", 0)
    """That call's journal key."""
    attachment: Role | None = None
    """The role that the name's suffix stands for, if the item is an attachment."""
    source: Source | None = None
    """None for a journal entry that is not loaded."""

    @property
    def omitted_tries(self) -> int:
        """The number of earlier tries that this failed try has replaced in the journal."""
        failed = self.source.failed_try if isinstance(self.source, JournalRecord) else None
        return 0 if failed is None else failed.omitted

    @property
    def failed_tries(self) -> int:
        """The number of failed tries that the item stands for."""
        return (self.attachment is Role.TRY) + self.omitted_tries

    def place(self, full_name: str, expand: Callable[[str], str] | None = None) -> None:
        """Find the item's call from its name. ``expand`` replaces a digest at the start of a name."""
        name, ordinal = full_name, self.key[1]
        self.call, role = self.key, attachment_role(name) if name.endswith(_SUFFIXES) else None
        while role is not None and role is not Role.UNDO and (owner := owner_of(name)) is not None:
            self.attachment, self.call = self.attachment or role, owner
            name, ordinal = owner
            role = attachment_role(name)
        parents, own = _split(name if expand is None else expand(name))
        self.path = (*parents, Segment(own, ordinal))


class Node(msgspec.Struct, eq=False, gc=False):
    """A call or a branch with the items at and below it, or a fold of such nodes."""

    path: Path
    items: list[Item]
    members: list[Node] = []
    """The nodes of a fold."""
    fold_name: str = ""

    @property
    def own(self) -> list[Item]:
        """The items of the call itself."""
        return [item for item in self.items if len(item.path) == len(self.path)]


def row_id(owner_id: str, path: Path | str) -> str:
    """Return a row's id in addresses. It stays the same while the journal grows, and reveals no name."""
    digest = hashlib.blake2b(ascii((owner_id, path)).encode(), digest_size=5).hexdigest()
    return f"{0 if isinstance(path, str) else _hint(path):02x}{digest}"


def find_item(execution_id: str, items: Sequence[Item], identity: str) -> Item | None:
    """Return the first item of the call whose row has this id."""
    hint = int(identity[:2], 16)
    candidates = (item for item in items if _hint(item.path) == hint)
    return next((item for item in candidates if row_id(execution_id, item.path) == identity), None)


def _hint(path: Path) -> int:
    """Return the first byte of a row's id, which saves ``find_item`` most of its hashing."""
    return (path[0].number + 31 * path[-1].number) % 256


def nodes_below(path: Path, items: Sequence[Item]) -> list[Node]:
    """Return the calls and branches directly below a path, in the order of their first items."""
    depth = len(path)
    grouped: dict[Segment, list[Item]] = defaultdict(list)
    for item in items:
        if len(item.path) > depth:
            grouped[item.path[depth]].append(item)
    return [narrowed(Node(own[0].path[: depth + 1], own)) for own in grouped.values()]


def narrowed(node: Node) -> Node:
    """Replace a branch that makes a single call by that call."""
    while node.path[-1].is_branch and node.path[-1] != ROLLBACK:
        depth, first = len(node.path), node.items[0].path
        if node.items[1:] and any(item.path[depth] != first[depth] for item in node.items):
            break
        node.path = first[: depth + 1]
    return node


def folded(path: Path, nodes: list[Node], window: tuple[int, int] | None, pinned: Item | None) -> list[Node]:
    """Fold the most often repeated of many sibling nodes.

    Args:
        path: the path of the nodes' parent.
        nodes: the siblings.
        window: a time range. Repeated nodes that were recorded far from it are left out.
        pinned: an item whose node is not folded.
    """
    if len(nodes) <= UNFOLDED_MAX:
        return nodes
    alike: dict[tuple[str, bool], list[Node]] = defaultdict(list)
    for node in nodes:
        alike[generalised(node.path[-1].name), node.path[-1].is_branch].append(node)
    rare = [node for same in alike.values() if len(same) < REPEATS_MIN for node in same]
    repeated = [(shape, same) for shape, same in alike.items() if len(same) >= REPEATS_MIN]
    repeated.sort(key=lambda group: -len(group[1]))
    if len(rare) + len(repeated) > SIBLINGS_MAX:
        rare += [node for _, same in repeated[UNFOLDED_MAX:] for node in same]
        repeated[UNFOLDED_MAX:], rare = [(("", False), sorted(rare, key=_recorded_at))], []
    shown, groups = rare, []
    for shape, same in repeated:
        inside, beside = _within(same, window) if len(same) > UNFOLDED_MAX else (same, [])
        groups.append((shape, inside))
        shown += beside
    count = len(rare) + sum(len(same) for _, same in groups)
    for (name, is_branch), same in groups:
        apart = [node for node in same if _is_notable(node)][:NOTABLE_MAX]
        if pinned is not None:
            apart += [node for node in same if pinned in node.items and node not in apart]
        if count <= UNFOLDED_MAX or len(same) - len(apart) < REPEATS_MIN:
            shown += same
            continue
        members = [node for node in same if node not in apart] if apart else same
        names = {node.path[-1].name for node in members}
        items = [item for node in members for item in node.items]
        fold_path = (*path, Segment(name, -1, is_branch))
        shown += [*apart, Node(fold_path, items, members, names.pop() if len(names) == 1 else name)]
        count -= len(members) - 1
    return shown


@lru_cache(maxsize=4_096)
def generalised(name: str) -> str:
    """Replace the numbers and ids in a name, so that names that differ only in them are folded together.

    >>> generalised("page 17"), generalised("send")
    ('page …', 'send')
    """
    return _NUMBERS.sub("…", name)


def _within(nodes: list[Node], window: tuple[int, int] | None) -> tuple[list[Node], list[Node]]:
    """Return the nodes that were first recorded in a time range, and their neighbours on both sides."""
    if window is None:
        return nodes, []
    first = bisect_left(nodes, window[0], key=_recorded_at)
    end = bisect_right(nodes, window[1], key=_recorded_at)
    return nodes[first:end], nodes[max(0, first - NEIGHBOURS) : first] + nodes[end : end + NEIGHBOURS]


def _recorded_at(node: Node) -> int:
    return node.items[0].at


def _is_notable(node: Node) -> bool:
    """Return whether a node's latest item shows a failure, or a call that has not ended."""
    last = node.items[-1]
    if last.attachment in (Role.FAILURE, Role.TRY):
        return True
    return last.source is not None and not isinstance(last.source, JournalRecord)


@lru_cache(maxsize=256)
def _split(name: str) -> tuple[Path, str]:
    """Split a call's name into the path of its parents, and its own name."""
    # The thousands of items of a ``map`` all have different names, so their form is recognised quickly.
    if (in_branch := _IN_ONE_BRANCH.fullmatch(name)) is not None and " done" not in name:
        return (Segment(in_branch[1], int(in_branch[2]), is_branch=True),), in_branch[3]
    *parts, own = parts_of(name)
    parents = tuple(map(_segment, parts))
    if " done" in name:
        names = [*(parent.name for parent in parents), own]
        for depth, part in enumerate(names):
            if attachment_role(part) is Role.UNDO:
                # Compensations of one name from different branches must remain different calls.
                names[depth] = " > ".join([*parts[:depth], part])
                inner = (replace(parent, name=new) for parent, new in zip(parents, names, strict=False))
                return (ROLLBACK, *tuple(inner)[depth:]), names[-1]
    return parents, own


def _segment(text: str) -> Segment:
    is_branch = not text.endswith("]")
    name, _, number = text.rpartition("/") if is_branch else text[:-1].rpartition("[")
    return Segment(name, int(number), is_branch)
