"""Relaying of events from per-shard outboxes to the event log, in a store with several shards.

A commit can write to only one shard, so it appends its events to that shard's outbox atomically with its
other changes. The committing process then immediately relays the events to the log in the first (home) shard,
where they are numbered without gaps. If that process crashes first, the events are found when the outbox is
next read.

A process's events reach the log in the order in which it committed them, across all shards. The only
exception is events on an unreachable server, which are relayed later.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from flowfabric import errors
from flowfabric.stores.log import unpack
from flowfabric.stores.notifications import Notice, digests_of
from flowfabric.stores.topics import topics_of_events
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.keys import Keys, Shards
from flowfabric.stores.valkey.records import Entry, entry_data, entry_number, log_call
from flowfabric.stores.valkey.replication import require_confirmed, wait_commands

RELAYED_AT_ONCE: Final = 100
"""The maximum number of entries that one call reads from an outbox or appends to the event log."""

_logger = logging.getLogger("flowfabric.stores")


class PendingCommit(NamedTuple):
    """A commit whose events are waiting in an outbox."""

    keys: Keys
    last: int
    """The number of the commit's last entry in the outbox."""


class Outbox(NamedTuple):
    """The oldest entries of a shard's outbox, as returned by one read."""

    entries: deque[Entry]
    is_complete: bool
    """Whether ``entries`` is the whole content of the outbox."""


class EventRelay:
    """Relays events from the shards' outboxes to the event log.

    Args:
        client: the Valkey client.
        shards: the store's shards.
        origin: the prefix of this store's notices.
    """

    def __init__(self, client: Client, shards: Shards, origin: str) -> None:
        self._client = client
        self._shards = shards
        self._origin = origin
        self._pending: list[PendingCommit] = []
        self._unverified: dict[int, Keys] = {}
        """The shards whose outboxes may hold entries written by other processes."""
        self._task: asyncio.Task[None] | None = None
        self._rounds = 0
        """The number of relay rounds started so far. A round moves entries from the outboxes to the log."""
        self._settling: list[tuple[int, asyncio.Future[None]]] = []
        """The callers that are waiting in ``settle``, as ``(round number, future)`` pairs.

        Each future is resolved when that relay round or a later round has finished.
        """
        self._failing = False
        """Whether the last relay attempt failed, so that an ongoing failure is logged only once."""

    def note(self, keys: Keys, last: int) -> None:
        """Schedule the relay of the events that a commit has written to an outbox.

        Args:
            keys: the shard that the commit wrote to.
            last: the number of the outbox's last entry after the commit.
        """
        if len(self._shards.all) > 1:
            self._pending.append(PendingCommit(keys, last))
            self._start()

    def mark_unverified(self, keys: Iterable[Keys]) -> None:
        """Schedule a check of these shards' outboxes for entries left by any process."""
        if len(self._shards.all) > 1:
            self._unverified.update({shard_keys.shard: shard_keys for shard_keys in keys})
            self._start()

    def _start(self) -> None:
        # Start a new task if the previous task has finished, even if its done callback has not run yet. A
        # finished task relays no more events.
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._relay_all(), name="flowfabric outboxes")
            self._task.add_done_callback(self._task_done)

    async def settle(self) -> None:
        """Wait until all events scheduled so far are in the log.

        Raises:
            StoreError: the events could not be relayed. They remain in their outboxes.
        """
        waits = bool(self._pending or self._unverified)
        if waits:
            self._start()
        if self._task is None or self._task.done():
            return
        settled = asyncio.get_running_loop().create_future()
        self._settling.append((self._rounds + waits, settled))
        await settled

    def _end_settling(self, number: int | None, error: BaseException | None = None) -> None:
        """Wake the callers of ``settle`` that are waiting for relay round ``number`` or an earlier round.

        If ``number`` is None, wake all of them.
        """
        waiting, self._settling = self._settling, []
        for wanted, settled in waiting:
            if number is not None and number < wanted:
                self._settling.append((wanted, settled))
            elif not settled.done():
                _resolve(settled, error)

    async def close(self) -> None:
        """Relay the remaining events if the store is reachable, then stop."""
        try:
            await self.settle()
        except errors.StoreError:
            pass  # the events stay in their outboxes, and the next process relays them
        finally:
            if self._task is not None:
                self._task.cancel()

    async def _relay_all(self) -> None:
        while self._pending or self._unverified:
            await self._relay_round()

    async def _relay_round(self) -> None:
        """Relay the events scheduled so far, reading at most one page from each outbox.

        Events that could not be relayed, because of an error or because they did not fit in the page, stay
        scheduled for the next round. An unreachable outbox does not delay the other outboxes.
        """
        self._rounds += 1
        number = self._rounds
        pending, self._pending = self._pending, []
        unverified, self._unverified = self._unverified, {}
        try:
            outboxes, read_errors = await self._read(
                {commit.keys.shard: commit.keys for commit in pending} | unverified
            )
            entries, remaining = in_order(pending, outboxes)
            # Postpone checking a shard if this process has committed to it since the round began. The next
            # round relays that commit's entries together with the shard's earlier entries.
            postponed = unverified.keys() & {commit.keys.shard for commit in self._pending}
            checked = set[int]() if remaining else unverified.keys() & outboxes.keys() - postponed
            entries += [(shard, entry) for shard in checked for entry in outboxes[shard].entries]
            await self._log(entries, {(commit.keys.shard, commit.last) for commit in pending})
        except BaseException:
            self._pending[:0] = pending
            self._unverified |= unverified
            raise
        done = postponed | {shard for shard in checked if outboxes[shard].is_complete}
        still_unverified = {shard: keys for shard, keys in unverified.items() if shard not in done}
        has_more = bool(self._pending or self._unverified)
        self._pending[:0] = remaining
        self._unverified |= still_unverified
        if read_errors and not has_more:
            raise read_errors[0]
        if read_errors:
            self._end_settling(number, read_errors[0])
        elif not remaining and not still_unverified and not postponed:
            self._end_settling(number)

    async def _read(self, shards: dict[int, Keys]) -> tuple[dict[int, Outbox], list[BaseException]]:
        """Return the oldest entries of each shard's outbox, and the errors of the unreachable shards."""
        reads = [
            self._client.read(keys.slot, ("XRANGE", keys.outbox, "-", "+", "COUNT", RELAYED_AT_ONCE))
            for keys in shards.values()
        ]
        answers = await asyncio.gather(*reads, return_exceptions=True)
        outboxes = {
            shard: Outbox(deque(answer[0]), len(answer[0]) < RELAYED_AT_ONCE)
            for shard, answer in zip(shards, answers, strict=True)
            if not isinstance(answer, BaseException)
        }
        return outboxes, [answer for answer in answers if isinstance(answer, BaseException)]

    async def _log(self, entries: list[tuple[int, Entry]], own: set[tuple[int, int]]) -> None:
        """Append entries to the log, then trim the relayed entries from their outboxes.

        ``own`` has the shard and number of the entries that this store has committed.
        """
        home, settings = self._shards.home, self._client.settings
        taken: dict[int, int] = {}
        for start in range(0, len(entries), RELAYED_AT_ONCE):
            part = entries[start : start + RELAYED_AT_ONCE]
            # This process's readers also need the notice if it relays the events of another process.
            is_own = all((shard, entry_number(entry)) in own for shard, entry in part)
            call = log_call(home, part, settings, _notice_of(part).format(self._origin if is_own else ""))
            # Wait for the replicas to confirm the append. An entry may be removed from its outbox only once
            # it is equally durable in the log.
            [numbers, *confirmed] = await self._client.invoke(
                home.slot, "log", *call, *wait_commands(settings)
            )
            require_confirmed(confirmed, settings)
            taken.update(zip(dict(part), map(int, numbers), strict=True))
        await asyncio.gather(
            *(
                self._client.write(keys.slot, ("XTRIM", keys.outbox, "MINID", taken[keys.shard] + 1))
                for keys in self._shards.all
                if keys.shard in taken
            )
        )

    def _task_done(self, task: asyncio.Task[None]) -> None:
        is_last = self._task is task
        if is_last:
            self._task = None
        if task.cancelled():
            self._end_settling(None, errors.StoreUnreachable("the store was closed."))
            return
        error, failed_before = task.exception(), self._failing
        if is_last:
            self._end_settling(None, error)
        self._failing = error is not None
        if error is not None and not failed_before:
            _logger.warning("events remain in their outboxes and will be relayed to the log later: %s", error)


def _notice_of(entries: list[tuple[int, Entry]]) -> Notice:
    """Return the notice for relayed entries. Their commits' notices came before the events were readable."""
    try:
        events = [event for _, entry in entries for event in unpack(entry_data(entry)) if event]
    except errors.StoreCorrupt:
        return Notice(topics=None)
    return Notice(topics=digests_of(topics_of_events(events)))


def _resolve(settled: asyncio.Future[None], error: BaseException | None) -> None:
    if error is None:
        settled.set_result(None)
    else:
        settled.set_exception(error)


def in_order(
    pending: Sequence[PendingCommit], outboxes: Mapping[int, Outbox]
) -> tuple[list[tuple[int, Entry]], list[PendingCommit]]:
    """Collect the outbox entries of the given commits in commit order.

    Args:
        pending: the commits, in commit order.
        outboxes: the head of each shard's outbox. The returned entries are removed from it.

    Returns:
        The ``(shard number, entry)`` pairs, and the commits left for the next round. A commit is left if its
        outbox was not read, or if it or an earlier commit reached the end of a partly read outbox.
    """
    ordered: list[tuple[int, Entry]] = []
    remaining: list[PendingCommit] = []
    for position, commit in enumerate(pending):
        shard = commit.keys.shard
        if shard not in outboxes:
            remaining.append(commit)
            continue
        entries, is_complete = outboxes[shard]
        while entries and entry_number(entries[0]) <= commit.last:
            ordered.append((shard, entries.popleft()))
        if not entries and not is_complete:
            return ordered, remaining + list(pending[position:])
    return ordered, remaining
