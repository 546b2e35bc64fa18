"""Recordings: everything that a handler can read of one execution, as it is stored.

Later releases must read every recording, so a new field needs a default, and none may be renamed.

``debug`` reads a run into a recording and closes the store, so a store and a file take one path, on which
nothing can be written. A recording answers all possible reads, because edited code may make other ones.
"""

import asyncio
import hashlib
import json
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.codec import Offload, Undecodable
from flowfabric.codec.offload import REFERENCE
from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.children import ChildGroupEntry, ChildGroupView, ReadChildGroupArgs
from flowfabric.contracts.flows import ParentResults, ReadParentResultsArgs
from flowfabric.contracts.history import AttemptInfo, ListAttemptsArgs
from flowfabric.contracts.journal import JOURNAL_FORMAT, JournalPage, ReadJournalArgs
from flowfabric.contracts.keyring import HashSeed, ReadHashSeedArgs
from flowfabric.contracts.leases import ClaimedWork, ReadNextClaimArgs
from flowfabric.contracts.locks import LockInfo, ReadLockArgs
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.signals import ObservedSignals, ObserveSignalsArgs
from flowfabric.core.journal.roles import Role, role_of
from flowfabric.engine.codecs import Codecs
from flowfabric.worker.runs.dry_run import MASKED
lazy from flowfabric.engine.interface import AnyEngine

type Read = Callable[[Command[Any]], Awaitable[Any]]

VERSION: Final = 1
FILE_BYTES_MAX: Final = 512 * 2**20
READS_MAX: Final = 5
"""How often an execution is read before giving up, if its state changes during each reading."""
ATTEMPTS_KEPT: Final = 10


class RecordingError(Exception):
    """A recording cannot be made, written or read. The message says why."""


class RecordedGroup(Value):
    """A child group: its status without results, the failure that has decided it, and all its children."""

    parent_id: str
    group: int
    status: ChildGroupView
    is_decided: bool
    failure: RunView | None
    children: tuple[RunView, ...]


class Recording(Value):
    """One execution. A value that the store no longer had is None, or is left out."""

    namespace: str
    claim: ClaimedWork
    journal: JournalPage
    run: RunView
    attempts: tuple[AttemptInfo, ...]
    """The last attempts, oldest first."""
    signals: ObservedSignals
    groups: tuple[RecordedGroup, ...]
    inputs: ParentResults | None
    lock: LockInfo | None
    blobs: dict[str, bytes] = msgspec.field(default_factory=dict)
    """The offloaded values by reference, as the other codecs have left them."""
    hash_seed: HashSeed = msgspec.field(default_factory=HashSeed)
    """The store's seed, if the reader was allowed to have it."""


async def read_recording(
    engine: AnyEngine, namespace: str, execution_id: str, codecs: Codecs | None
) -> Recording:
    """Read an execution through an engine without codecs. Only the blobs are read with ``codecs``.

    Raises:
        ExecutionNotFound: there is no such execution.
        RecordingError: a server has masked its data, its blobs are unreachable, or it keeps changing.
    """

    async def read(command: Command[Any]) -> Any:
        return await engine.execute(command, namespace=namespace)

    for _ in range(READS_MAX):
        if (recording := await _read_unchanged(read, namespace, execution_id)) is not None:
            break
    else:
        raise RecordingError("the run keeps changing while it is read. Try again, or pause it first")
    if recording.claim.is_masked or recording.journal.is_masked:
        raise RecordingError(MASKED.format("copy of the run"))
    with suppress(errors.FlowFabricError):  # The token may have another role.
        recording = replace(recording, hash_seed=await read(ReadHashSeedArgs()))
    if codecs is None or codecs.offload is None:
        return recording
    blobs = {}
    for reference in {found[0] for found in REFERENCE.finditer(msgspec.msgpack.encode(recording))}:
        try:
            blobs[reference.decode()] = await asyncio.to_thread(codecs.offload.decode, reference)
        except Undecodable:
            continue  # A dry run that needs the value says so.
        except Exception as error:
            raise RecordingError(
                f"an offloaded value cannot be read ({type(error).__name__}). Check the access to its bucket"
            ) from error
    return replace(recording, blobs=blobs)


def save_recording(recording: Recording, path: Path) -> None:
    """Write a new file that only its owner can read, or raise ``RecordingError``."""
    content = json.loads(msgspec.json.encode(recording))
    document = {"flowfabric_recording": VERSION, "sha256": _digest(content), "content": content}
    data = f"{json.dumps(document, indent=1)}\n".encode()
    _require_size(len(data), path)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
        except BaseException:
            path.unlink()
            raise
    except OSError as error:
        raise RecordingError(f"{path} cannot be created: {error.strerror}. Choose another path") from error


def load_recording(path: Path) -> Recording:
    """Read a file, or raise ``RecordingError``. Its white space and its Unicode encoding do not matter."""
    remedy = "Save it again with `flowfabric debug --save`"
    newer = f"{path} was saved by a newer release. Upgrade FlowFabric to read it"
    try:
        _require_size(path.stat().st_size, path)
        with path.open("rb") as file:
            document = json.loads(file.read(FILE_BYTES_MAX))
        if not isinstance(document, dict) or type(document.get("flowfabric_recording")) is not int:
            raise RecordingError(f"{path} is not a recording. Make one with `flowfabric debug --save`")
        if document["flowfabric_recording"] > VERSION:
            raise RecordingError(newer)
        if document.get("sha256") != _digest(document.get("content")):
            raise RecordingError(f"{path} is damaged: its content does not match its checksum. {remedy}")
        recording = msgspec.json.decode(json.dumps(document.get("content")), type=Recording)
    except OSError as error:
        raise RecordingError(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise RecordingError(f"{path} is damaged: {error}. {remedy}") from error
    if recording.claim.journal_format > JOURNAL_FORMAT:
        raise RecordingError(newer)
    return recording


def seed_advice(recording: Recording) -> str | None:
    """Return advice if this process's hash seed may differ from the store's. It omits the secret seed."""
    if (seed := recording.hash_seed.seed) is None:
        return (
            "The store's hash seed is unknown, so sets may have another order than in the run. "
            "If that matters, read the run again with a worker or operator token."
        )
    if os.environ.get("PYTHONHASHSEED") == str(seed) and not sys.flags.ignore_environment:
        return None
    return (
        "This process's hash seed differs from the store's, so sets may have another order than in the run. "
        "If that matters, set PYTHONHASHSEED to the hash_seed in the file that `debug --save` writes."
    )


def codecs_for(recording: Recording, codecs: Codecs | None) -> Codecs | None:
    """Return an app's codecs in a form that writes nothing, and takes blobs from the recording."""
    if codecs is None:
        return Codecs(_Blobs(Offload.name, recording.blobs)).read_only() if recording.blobs else None
    return codecs.reading_with(_Blobs((codecs.offload or Offload).name, recording.blobs))


class _Blobs:
    def __init__(self, name: str, blobs: dict[str, bytes]) -> None:
        self.name, self._blobs = name, blobs

    async def encode(self, _data: bytes) -> None:
        return None

    async def decode(self, data: bytes) -> bytes:
        if (blob := self._blobs.get(data.decode())) is None:
            raise Undecodable("its blob was not found when the run was read")
        return blob


async def _read_unchanged(read: Read, namespace: str, execution_id: str) -> Recording | None:
    """Read an execution, or return None if it has ended, or begun an attempt or a round, meanwhile."""
    run = await read(ReadRunArgs(execution_id=execution_id))
    claim = await read(ReadNextClaimArgs(execution_id=execution_id))
    cursor = claim.attempt_index - ATTEMPTS_KEPT if claim.attempt_index >= ATTEMPTS_KEPT else None
    listing = ListAttemptsArgs(execution_id=execution_id, cursor=cursor, with_tracebacks=True)
    attempts = (await read(listing)).attempts
    journal = await read(ReadJournalArgs(execution_id=execution_id, with_order=True))
    ends = [one.ended_at for one in (await read(listing)).attempts]
    has_ended = (await read(ReadRunArgs(execution_id=execution_id))).completed_at != run.completed_at
    if has_ended or ends != [one.ended_at for one in attempts] or journal.generation != claim.generation:
        return None

    inputs, groups = None, []
    with suppress(errors.ExecutionNotFound):
        inputs = await read(ReadParentResultsArgs(execution_id=execution_id))
    for entry in journal.entries:
        if role_of(entry) in (Role.CHILDREN, Role.RESUBMISSION) and (
            group := ChildGroupEntry.read(entry.value)
        ):
            with suppress(errors.ExecutionNotFound, errors.InvalidInput):  # The children are deleted.
                groups.append(await _read_group(read, group))
    lock = await read(ReadLockArgs(namespace=namespace, lock=claim.lock)) if claim.lock else None
    return Recording(
        namespace=namespace,
        claim=claim,
        journal=journal,
        run=run,
        attempts=tuple(attempts),
        signals=await read(ObserveSignalsArgs(execution_id=execution_id, attempt_index=claim.attempt_index)),
        groups=tuple(groups),
        inputs=inputs,
        lock=lock if lock and lock.state_revision == claim.state_revision else None,
    )


async def _read_group(read: Read, entry: ChildGroupEntry) -> RecordedGroup:
    command = ReadChildGroupArgs(execution_id=entry.parent_id, group=entry.group)
    outcome = await read(command)
    children = list(outcome.ended)
    with suppress(errors.InvalidInput):  # The others are not submitted yet, or deleted.
        while len(children) < entry.size:
            children += (await read(replace(command, offset=len(children), with_open=True))).ended
    return RecordedGroup(
        parent_id=entry.parent_id,
        group=entry.group,
        status=await read(replace(command, with_results=False)),
        is_decided=bool(outcome.ended or outcome.failure),
        failure=outcome.failure,
        children=tuple(children),
    )


def _digest(content: object) -> str:
    # A formatter may write 2.0 as 2.
    plain = json.loads(json.dumps(content), parse_int=float)
    return hashlib.sha256(json.dumps(plain, sort_keys=True).encode()).hexdigest()


def _require_size(size: int, path: Path) -> None:
    if size > FILE_BYTES_MAX:
        raise RecordingError(
            f"{path} is too large: {size:,} bytes, and a recording may have {FILE_BYTES_MAX:,}. "
            "Debug the run from its store, without --save"
        )
