"""The fence of a Valkey store: each shard's state is moved away, as by an upgrade, to the key ``copy_ID``.

It uses only functions of the released library, which every user may call, also on a full server:

- ``retire_state`` moves a state unless that has been done, and leaves the fence's id as its layout number.
  A fence is replaced by retiring its own key, which then names the next one.
- ``move_state`` moves the content of a fence's key back, which lifts that fence or makes the next one
  current. It leaves text there, on which every later use of the id fails.

The home shard comes first and decides between rivals. The other shards follow, in a repeat if need be.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Final

from flowfabric import errors
from flowfabric.stores.clock import STEP_BACK_MS_MAX
from flowfabric.stores.copy import FENCE_IDS, Fence, Log, LogEntry, parse_fence
from flowfabric.stores.notifications import ANY_CHANGE
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.keys import FENCED_STATE, Keys, Shards
from flowfabric.stores.valkey.records import Argument, Plan, encode
from flowfabric.stores.valkey.replication import require_confirmed, wait_commands
from flowfabric.stores.valkey.settings import Settings
from flowfabric.stores.valkey.upgrade import LAYOUT

LOOKS_MAX: Final = 8
"""How often a shard's fence is read again because it has been replaced or lifted."""
_ENDED: Final = -1
"""The layout number that stands for a fence that was lifted or replaced, whose key now holds text."""


class ShardFences:
    """The access to the fence of a Valkey store; see ``Fences``."""

    def __init__(self, settings: Settings) -> None:
        self.label = settings.label
        self._settings = settings

    async def read(self) -> Fence | None:
        with self._client() as client:
            if not (shards := await _shards(client)):
                return None
            if fence_id := await _fence_id(client, shards[0]):
                return await _described(client, fence_id)
            await _finish_lift(client, shards)
        return None

    async def stamp(self) -> str:
        counts = []
        with self._client() as client:
            for shard in await _existing_shards(client):
                state = _state(shard, await _fence_id(client, shard))
                [commits] = await client.read(shard.slot, ("HGET", state, "commits"))
                counts.append((commits or b"0").decode())
        return " ".join(counts)

    async def place(self, fence: Fence, replacing: Fence | None = None) -> bool:
        with self._client() as client:
            shards = await _existing_shards(client)
            # Read all ids before the home shard decides. A later read could find those of a rival.
            present = [await _fence_id(client, shard) for shard in shards]
            if present[0] not in (fence.id, 0 if replacing is None else replacing.id):
                return False
            # Of all functions, only this one stores a text on a full server.
            await client.invoke(shards[0].slot, "set_layout", [_note(shards[0], fence.id)], [fence.text])
            for shard, old_id in zip(shards, present, strict=True):
                if replacing is not None and not old_id:
                    # The old fence must not arrive later. Or it has arrived, and an earlier release that was
                    # still creating the store has overwritten its id.
                    await _move_back(client, shard, replacing.id)
                if old_id != fence.id:
                    await _retire(client, shard, old_id, fence.id)
                if await _fence_id(client, shard) != fence.id:
                    return False
                await _confirm(client, shard)
        return True

    async def lift(self, fence: Fence) -> None:
        with self._client() as client:
            home, *others = await _existing_shards(client)
            await _move_back(client, home, fence.id)
            if await _is_lifted(client, home, fence.id):
                await _confirm(client, home)
                for shard in others:
                    await _move_back(client, shard, fence.id)
                    await _confirm(client, shard)
                await _finish_lift(client, [home, *others])

    async def write_log(self, fence: Fence, log: Log) -> None:
        with self._client() as client:
            shards = await fenced_shards(client, fence.id)
            home = shards.home
            await _commit(client, home, commands=[("UNLINK", home.log, home.topics)])
            await client.write(home.slot, ("HSET", home.state, "events", 0))
            last = 0
            async for page in log.pages():
                await _commit(client, home, page, after=last)
                last = page[-1].sequence
            for shard in shards.all:
                await client.write(shard.slot, ("HSET", shard.state, "mark_ms", log.now))
            gaps = " ".join(f"{after}:{upto}" for after, upto in log.skipped)
            counters = ("events", log.last, "trimmed", log.trimmed, "skipped", gaps)
            await client.write(home.slot, ("HSET", home.state, *counters))
            await _commit(client, home)  # so that the stamp covers these writes

    @contextmanager
    def _client(self) -> Iterator[Client]:
        with closing(Client(self._settings)) as client:
            client.open()
            yield client


async def require_no_fence(client: Client, layout: int) -> None:
    """Raise ``StoreUnusable`` if a store's layout number is the id of a fence."""
    if layout in FENCE_IDS:
        raise (await _described(client, layout)).refusal(client.settings.label)


async def fenced_shards(client: Client, fence_id: int) -> Shards:
    """Return a store's shards with the state keys that they have behind a fence."""
    count = len(await _existing_shards(client))
    return Shards(client.settings.prefix, count, state=f"{FENCED_STATE}{fence_id}")


async def _shards(client: Client) -> list[Keys]:
    """Return the shards of a store of the current format, or none."""
    home = Keys(client.settings.prefix, 0)
    [count] = await client.read(home.slot, ("HGET", home.state, "shards"))
    return Shards(client.settings.prefix, int(count)).all if count else []


async def _existing_shards(client: Client) -> list[Keys]:
    if shards := await _shards(client):
        return shards
    raise errors.StoreCorrupt(f"{client.settings.label} has lost its data. Check the server's persistence.")


def _state(shard: Keys, fence_id: int) -> str:
    return f"{shard.tag}{FENCED_STATE}{fence_id}" if fence_id else shard.state


def _note(home: Keys, fence_id: int) -> str:
    return f"{_state(home, fence_id)}_note"


async def _described(client: Client, fence_id: int) -> Fence:
    home = Keys(client.settings.prefix, 0)
    [text] = await client.read(home.slot, ("HGET", _note(home, fence_id), "layout"))
    return parse_fence(text or b"")


async def _layout(client: Client, shard: Keys, fence_id: int) -> int:
    try:
        [layout] = await client.read(shard.slot, ("HGET", _state(shard, fence_id), "layout"))
    except errors.StoreCorrupt:  # WRONGTYPE
        return _ENDED
    return int(layout or 0)


async def _fence_id(client: Client, shard: Keys) -> int:
    """Return the id of a shard's fence, or 0. If the fence has been replaced, make the next one current."""
    for _ in range(LOOKS_MAX):
        fence_id = await _layout(client, shard, 0)
        if fence_id not in FENCE_IDS:
            return 0
        layout = await _layout(client, shard, fence_id)
        if layout in FENCE_IDS:
            await _move_back(client, shard, fence_id)
        elif layout > 0:
            return fence_id
    raise errors.StoreCorrupt(
        f"shard {shard.shard} of {client.settings.label} is fenced, but lacks its state. Restore a backup."
    )


async def _is_lifted(client: Client, home: Keys, fence_id: int) -> bool:
    return await _layout(client, home, fence_id) == _ENDED and not await _fence_id(client, home)


async def _finish_lift(client: Client, shards: list[Keys]) -> None:
    """Lift the fences that an interruption has left on other shards, if the home shard is open."""
    home, *others = shards
    for shard in others:
        fence_id = await _fence_id(client, shard)
        if fence_id and await _is_lifted(client, home, fence_id):
            await _move_back(client, shard, fence_id)


async def _retire(client: Client, shard: Keys, old_id: int, new_id: int) -> None:
    """Move a shard's state from one fence, or none, to another. Do nothing if a rival was faster."""
    if not old_id:
        # Lifting restores only the fields that the state has. `rewrite_entries` adds `trimmed`.
        defaults = {"commits": 0, "events": 0, "layout": LAYOUT}
        [values] = await client.read(shard.slot, ("HMGET", shard.state, *defaults))
        if None in values:
            await client.write(shard.slot, *(("HSETNX", shard.state, *field) for field in defaults.items()))
        await client.invoke(shard.slot, "rewrite_entries", [shard.state, shard.log, shard.topics], [0, 0])
    with suppress(errors.StoreCorrupt):  # WRONGTYPE: one of the two fences has ended
        keys = [_state(shard, new_id), _state(shard, old_id)]
        await client.invoke(shard.slot, "retire_state", keys, [new_id])


async def _move_back(client: Client, shard: Keys, fence_id: int) -> None:
    await client.invoke(shard.slot, "move_state", [shard.state, _state(shard, fence_id)], [])


async def _confirm(client: Client, shard: Keys) -> None:
    """Wait until the replicas that must confirm a commit have all earlier writes to a shard."""
    if wait := wait_commands(client.settings):
        _, *replies = await client.invoke(shard.slot, "confirm", [shard.state], [], *wait)
        require_confirmed(replies, client.settings)


async def _commit(
    client: Client,
    home: Keys,
    entries: Sequence[LogEntry] = (),
    *,
    after: int = 0,
    commands: Sequence[tuple[str, ...]] = (),
) -> None:
    """Append log entries and run commands in one commit, which fails once the fence has ended.

    The function adds each entry's count to the last event's number, so a count can also cover a gap.
    """
    numbers = [after, *(entry.sequence for entry in entries)]
    plan = Plan(
        versions=[],
        era=0,
        written=0,
        sets=[],
        frames=[],
        first_frames={},
        removals=list(commands),
        entries=[entry.sequence - before for before, entry in zip(numbers, entries, strict=False)],
        clock_ms=None,
        step_back_ms_max=STEP_BACK_MS_MAX,
        channel=client.settings.channel,
        notice=ANY_CHANGE.format(),
    )
    arguments: list[Argument] = [encode(plan)]
    for entry in entries:
        arguments += (entry.data, encode(entry.topics))
    function, keys = "commit" if entries else "commit_when_full", [home.state, home.log, home.topics]
    await client.invoke(home.slot, function, keys, arguments, resend=False)
