"""Copying a stopped store into an empty one. ``docs/contributing/store-design.md`` has the states of a copy.

Invariants, which hold through interruptions and for several copies at once:

- The target opens only while the source is fenced, and only if neither has changed since it was compared.
- The source's fence is lifted only once its copy can no longer open the target, or on the user's request.
- Records are removed only from a store that was found empty behind a fence.
"""

import math
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, cast

import msgspec

from flowfabric import errors
from flowfabric.audit import audit
from flowfabric.copying import content
from flowfabric.copying.content import Progress
from flowfabric.core.records import KEYRING_ID, Execution, Keyring, WorkerRegistration, key_for
from flowfabric.engine.engine import Engine
from flowfabric.engine.operations.lists import load_one, load_records
from flowfabric.stores import base, scan
from flowfabric.stores.clock import STEP_BACK_MS_MAX
from flowfabric.stores.copy import FENCE_IDS, CopyableStore, Fence, Role, replaced_fence
from flowfabric.stores.formats import STORE_FORMAT
from flowfabric.stores.urls import is_in_memory, is_server, store_for, store_format
lazy from flowfabric.stores.passwords import PasswordFunction

NAMED_MAX: Final = 3
"""The number of workers or violations that an error names."""
_REPEAT: Final = "The same `flowfabric copy` starts over or finishes the copy."


class Copied(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a copy. The counts are None if an earlier call has done the copying."""

    source: str
    target: str
    runs: int | None = None
    records: int | None = None
    events: int | None = None


class Side:
    """The source or the target of a copy.

    Raises:
        InvalidInput: the URL is not that of a store which outlives its process.
    """

    def __init__(self, url: str, name: str, password: PasswordFunction | None = None) -> None:
        if is_server(url) or is_in_memory(url):
            raise errors.InvalidInput(
                f"the {name} of a copy must be a SQLite file or a database, not a FlowFabric server or a "
                "store in memory. Use the store's own URL.",
                field=name,
            )
        self.url = url
        self.password = password
        try:
            self.fences = self._store().fences()
        except errors.InvalidInput as error:
            raise errors.InvalidInput(f"the {name}: {error.message}", field=name) from error
        self.label = self.fences.label

    async def exists(self) -> bool:
        """Return whether the store has been created. Refuse an earlier format, whose upgrade is final."""
        found = await store_format(self.url, self.password)
        if found not in (None, STORE_FORMAT):
            raise errors.StoreUnusable(
                f"{self.label} has store format {found}, and a copy needs format {STORE_FORMAT}. Stop its "
                "processes, run `flowfabric migrate` on it, and repeat the copy."
            )
        return found is not None

    @asynccontextmanager
    async def opened(self, behind: Fence | None = None) -> AsyncIterator[CopyableStore]:
        """Open the store, and create it if needed. A fenced store opens only ``behind`` its fence."""
        store = self._store()
        if behind is not None:
            store.pass_fence(behind.id)
        await store.open()
        try:
            yield store
        finally:
            await store.close()

    def _store(self) -> CopyableStore:
        return cast("CopyableStore", store_for(self.url, for_reading=True, password=self.password))


async def copy_store(source: Side, target: Side, progress: Progress) -> Copied:
    """Copy a store, fence it and open the target; or finish an interrupted copy.

    Raises:
        StateRefusal: the source has live workers or has changed, the target is in use, the clocks differ, or
            the audit has found a violation.
        StoreError: a store has failed, does not exist, or is fenced by another copy.
    """
    fenced, closed = await source.fences.read(), await target.fences.read()
    if fenced is not None:
        # A backup of the closed target has its fence too, so compare the label.
        if fenced.role is not Role.SOURCE or fenced.other != target.label:
            raise fenced.refusal(source.label)
        if closed is not None and closed.role is Role.TARGET and closed.id == fenced.id:
            await _hand_over(source, target, fenced, closed)
            return Copied(source=source.label, target=target.label)
        if closed is not None and closed.role is Role.RESERVED and closed.other == source.label:
            await target.fences.lift(closed)  # A slower copy has reserved it after this one had opened it.
            closed = await target.fences.read()
        if closed is None and await _has_arrived(target, fenced):
            return Copied(source=source.label, target=target.label)
        if closed is None or closed.role is not Role.TARGET or closed.replaces != fenced.id:
            raise fenced.refusal(source.label)
        await source.fences.lift(fenced)

    try:
        copied, fenced, closed = await _prepare(source, target, closed, progress)
    except errors.StoreError as error:
        # Another copy may have fenced the source, and the errors of an open store do not say so.
        rival = None
        with suppress(errors.StoreError):
            rival = await source.fences.read()
        if rival is None:
            raise
        raise rival.refusal(source.label) from error
    progress("fencing the source", 0)
    await _hand_over(source, target, fenced, closed)
    return copied


async def lift_fence(side: Side) -> Fence | None:
    """Lift a store's fence and return it, or return None if it has none.

    Raises:
        StoreError: the store has failed, does not exist, or holds an unfinished copy.
    """
    fence = await side.fences.read()
    if fence is None:
        if await store_format(side.url, side.password) is None:
            raise errors.StoreUnreachable(f"there is no store at {side.label}. Check FF_URL or --url.")
    elif fence.role is Role.TARGET:
        raise fence.refusal(side.label)
    else:
        await side.fences.lift(fence)
    return fence


async def _prepare(
    source: Side, target: Side, present: Fence | None, progress: Progress
) -> tuple[Copied, Fence, Fence]:
    """Make a checked copy, and return the fence that the source needs and the one that the target has."""
    if not await source.exists():
        raise errors.StoreUnreachable(f"there is no store at {source.label}. Check FF_URL or --url.")
    async with source.opened() as store:
        await store.last_event()  # After a restart or a restore, this advances the counters.
    stamp = await source.fences.stamp()
    async with source.opened() as store:
        await _require_no_workers(store, source.label)
        store_id = await _store_id(store)
    closed = await _close_target(source, target, store_id, present)
    try:
        copied, target_stamp = await _copy(source, target, closed, progress)
        await _require_undisturbed(source, target, stamp, closed)
    except (errors.StoreError, errors.StateRefusal, base.Conflict) as error:
        # Another process's writes cause all kinds of errors, so name those writes if there were any.
        with suppress(errors.StoreError):
            await _require_undisturbed(source, target, stamp, closed)
        if isinstance(error, errors.StateRefusal):
            raise
        raise _interrupted(error, "This copy has not fenced the source.") from error
    stamps = stamp, target_stamp
    fenced = Fence(id=closed.id, role=Role.SOURCE, other=target.label, store_id=store_id, stamps=stamps)
    return copied, fenced, closed


async def _close_target(source: Side, target: Side, store_id: str, present: Fence | None) -> Fence:
    """Fence an empty target, or take over one that an earlier copy of this source has left."""

    async def place(role: Role, replacing: Fence | None) -> Fence:
        fence = _new_fence(role, source, store_id, replacing)
        if not await target.fences.place(fence, replacing):
            raise replaced_fence(target.label)
        return fence

    if present is None:
        await target.exists()  # It refuses an earlier format.
        # Look before fencing too, because even a brief fence stops the processes of a store in use.
        async with target.opened() as store:
            if not await content.is_empty(store):
                has_same_id = bool(store_id) and await _store_id(store) == store_id
                raise _in_use(target, is_source=has_same_id or target.label == source.label)
    elif present.role is Role.SOURCE or not (
        present.other == source.label or (store_id and present.store_id == store_id)
    ):
        raise present.refusal(target.label)
    if present is None or present.role is Role.RESERVED:
        present = await place(Role.RESERVED, present)
        try:
            async with target.opened(behind=present) as store:
                is_empty = await content.is_empty(store)
        except errors.StoreError:
            await _require_fence(target, present)
            raise
        await _require_fence(target, present)
        is_source = await source.fences.read() == present
        if is_source or not is_empty:
            await target.fences.lift(present)
            raise _in_use(target, is_source=is_source)
    return await place(Role.TARGET, present)


async def _copy(source: Side, target: Side, closed: Fence, progress: Progress) -> tuple[Copied, str]:
    """Write, compare and audit the target. Return the counts, and the compared target's stamp."""
    async with source.opened() as original:
        async with target.opened(behind=closed) as copy:
            await _require_same_time(original, copy, target.label)
            await content.remove_records(copy, progress)
            counts = await content.copy_records(original, copy, progress)
        last, trimmed = await original.last_event(), await original.trimmed_events()
        log = content.SourceLog(original, progress, last=last, trimmed=trimmed, now=await original.now())
        await target.fences.write_log(closed, log)
        stamp = await target.fences.stamp()
        async with target.opened(behind=closed) as copy:
            difference = await content.first_difference(original, copy, progress)
            if difference is not None:
                raise errors.StateRefusal(
                    f"{difference} differs between {source.label} and its copy, so the source stays in use. "
                    "Run `flowfabric audit --everywhere` on the source. If it finds nothing, repeat the copy."
                )
            report = await audit(Engine(copy), progress=lambda *checked: progress("auditing", sum(checked)))
    if report.violations:
        named = "; ".join(f"{one.subject}: {one.detail}" for one in report.violations[:NAMED_MAX])
        raise errors.StateRefusal(
            f"the copy equals {source.label}, but fails the audit, so the source stays in use ({named}). "
            "Run `flowfabric audit --everywhere` on the source, repair or delete what it names, and repeat "
            "the copy."
        )
    runs, records = counts[Execution.KIND], counts.total()
    copied = Copied(source=source.label, target=target.label, runs=runs, records=records, events=log.events)
    return copied, stamp


async def _hand_over(source: Side, target: Side, fenced: Fence, closed: Fence) -> None:
    """Fence the source, and then open the target, or lift that fence again if either store has changed."""
    try:
        stamps = None
        if await source.fences.place(fenced):
            stamps = await source.fences.stamp(), await target.fences.stamp()
        if stamps == fenced.stamps:
            await target.fences.lift(closed)
        else:
            await target.fences.place(_new_fence(Role.TARGET, source, closed.store_id, closed), closed)
        present = await target.fences.read()
        if present is not None and present.role is Role.TARGET and present.id != closed.id:
            await source.fences.lift(fenced)
        remaining = await source.fences.read()
    except errors.StoreError as error:
        raise _interrupted(error, "The source may be fenced already.") from error
    if present is None and stamps == fenced.stamps:
        return
    if remaining is not None:
        raise remaining.refusal(source.label)
    if stamps is None or stamps == fenced.stamps:
        raise replaced_fence(target.label)
    if stamps[0] != fenced.stamps[0]:
        raise _changed(source)
    raise errors.StateRefusal(
        f"{target.label} has changed or lost writes since it was compared, so the source stays in use, and "
        "the source is not fenced. Repeat the copy."
    )


async def _has_arrived(target: Side, fenced: Fence) -> bool:
    """Return whether an open store is the one to which a fenced source was copied."""
    if not await target.exists():
        return False
    async with target.opened() as store:
        return not await content.is_empty(store) and fenced.store_id in ("", await _store_id(store))


async def _require_no_workers(store: CopyableStore, label: str) -> None:
    now, count, last_expiry, names = await store.now(), 0, 0, []
    async for keys in scan.key_pages(store, key_for(WorkerRegistration, "")):
        for worker in await load_records(store, keys):
            if isinstance(worker, WorkerRegistration) and worker.expires_at > now:
                count, last_expiry = count + 1, max(last_expiry, worker.expires_at)
                if count <= NAMED_MAX:
                    names.append(f"{worker.worker_instance_id} in the namespace {worker.namespace}")
    if count:
        left_s = math.ceil((last_expiry - now) / 1_000)
        more = f" and {count - NAMED_MAX} more" if count > NAMED_MAX else ""
        raise errors.StateRefusal(
            f"{label} has live workers: {', '.join(names)}{more}. Stop all processes that use the store, and "
            f"repeat the copy. A killed worker counts for up to {left_s} more seconds."
        )


async def _require_same_time(original: CopyableStore, copy: CopyableStore, label: str) -> None:
    """Refuse a target on which timers, leases and retention would end at other times."""
    before, theirs, after = await original.now(), await copy.now(), await original.now()
    if (off_ms := max(before - theirs, theirs - after)) > STEP_BACK_MS_MAX:
        direction = "behind" if theirs < before else "ahead of"
        raise errors.StateRefusal(
            f"the clock of {label} is {off_ms // 1_000} seconds {direction} the source's, which would shift "
            "every timer. Correct the clocks, and repeat the copy."
        )


async def _require_undisturbed(source: Side, target: Side, stamp: str, closed: Fence) -> None:
    """Refuse to go on if the source has changed, or if another copy has taken over the target."""
    await _require_fence(target, closed)
    if await source.fences.stamp() != stamp:
        raise _changed(source)


async def _require_fence(target: Side, fence: Fence) -> None:
    if await target.fences.read() != fence:
        raise replaced_fence(target.label)


async def _store_id(store: CopyableStore) -> str:
    keyring = await load_one(store, Keyring, KEYRING_ID)
    return "" if keyring is None else keyring.store_id


def _new_fence(role: Role, source: Side, store_id: str, replacing: Fence | None) -> Fence:
    new_id, old_id = secrets.choice(FENCE_IDS), 0 if replacing is None else replacing.id
    return Fence(id=new_id, role=role, other=source.label, store_id=store_id, replaces=old_id)


def _in_use(target: Side, *, is_source: bool) -> errors.StateRefusal:
    problem = "is the source itself, or a copy of it" if is_source else "is in use: it has records or events"
    return errors.StateRefusal(
        f"the target {target.label} {problem}. Name a new file, schema or prefix, and start no process on "
        "it until the copy has ended."
    )


def _changed(source: Side) -> errors.StateRefusal:
    return errors.StateRefusal(
        f"{source.label} has changed since the copy began, so it stays in use, without a fence. Stop all "
        "processes that use it, also servers and programs that only submit, and repeat the copy."
    )


def _interrupted(error: errors.StoreError | base.Conflict, state: str) -> errors.StoreError:
    """Return a store's error, extended by the state of the source's fence and the advice to repeat."""
    if isinstance(error, base.Conflict):
        return errors.StoreError(f"another process has written to the target. {state} {_REPEAT}")
    return type(error)(f"{error.message} {state} {_REPEAT}", **error.details)
