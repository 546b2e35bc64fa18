"""An app's codecs, applied to the payloads of commands and undone in the payloads of their results.

Inputs and signals are encoded by the layer. A worker encodes results, steps and states itself, because it
must repeat only the encoding if that fails.

A payload that is *undecodable*, because its codec is missing or raises ``Undecodable``, stays as it is, and
whoever reads it gets that error. One such payload therefore does not fail a reply that has others.

Any other error of a codec is an *outage*. It fails the call with ``CodecUnavailable`` if a handler makes the
call, or if the caller is ``reading_values``. Other callers may want only a run's state, so their payloads
stay as they are too. An outage while a client encodes is ``CodecUnavailable`` as well.
"""

import copy
import hashlib
import inspect
import logging
import operator
import re
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, Unpack, cast

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.codec import Offload, Undecodable, Unencodable
from flowfabric.codec.errors import WITHHELD
from flowfabric.contracts.base import Command
from flowfabric.contracts.branches import SuspendBranchesArgs
from flowfabric.contracts.declarations import HandlerDeclaration, ListDeclarationsArgs
from flowfabric.contracts.executions import CreateExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.flows import ParentResult, SubmitFlowArgs
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.history import SignalInfo
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.locks import LockInfo
from flowfabric.contracts.reads import ExecutionContext, GetExecutionResultArgs
from flowfabric.contracts.replies import ReplyView
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.schedules import CreateScheduleArgs, DeclareScheduleArgs
from flowfabric.contracts.signals import BufferSignalArgs, DeliverSignalArgs, ResumeSignal, SendSignalArgs
from flowfabric.contracts.steps import RecordedStep
from flowfabric.contracts.streams import StreamFrame
from flowfabric.core.payloads.call_digests import submitted_digests
from flowfabric.core.payloads.coded_payloads import (
    MARKER,
    PARTS,
    Header,
    body_of,
    coded_header,
    header_of,
    parts_of,
    wrap,
)
from flowfabric.core.payloads.payload_marks import array_length, embedded, joined_arrays, without_marks
from flowfabric.engine.coded_inputs import LISTED_SUBMISSIONS, read_plain_inputs, with_whole_message
from flowfabric.engine.outages import current_guard, needs_values
from flowfabric.util.arguments import refusal
from flowfabric.util.threads import ThreadPool
lazy from flowfabric.engine.layers import BatchOptions, CallOptions, EntryPoint

CODECS_MAX: Final = 4
THREADS_MAX: Final = 256
"""The threads of each codec. It has its own, so that a stalled bucket takes none from encryption."""
_NAME: Final = re.compile(r"[a-z][a-z0-9_-]{0,31}")
_RESERVED: Final = ("arguments", PARTS)

_SENT: Final[dict[type, str]] = {
    CreateExecutionArgs: "input_payload",
    ForkExecutionArgs: "input_payload",
    ReplayExecutionArgs: "input_payload",
    SendSignalArgs: "payload",
    DeliverSignalArgs: "payload",
    BufferSignalArgs: "payload",
}
"""The commands with a payload to encode, and the payload's field. Its encoding is ``payload_encoding``."""

_RECEIVED: Final[dict[type, tuple[tuple[str, str | None], ...]]] = {
    ClaimedWork: (("input_payload", "payload_encoding"),),
    CreateExecutionArgs: (("input_payload", "payload_encoding"),),
    ExecutionContext: (("input_payload", None),),
    RunView: (("result", "result_encoding"), ("input", "input_encoding")),
    RecordedStep: (("result", "result_encoding"),),
    ParentResult: (("result", "encoding"),),
    LockInfo: (("state", "state_encoding"),),
    ResumeSignal: (("payload", "payload_encoding"),),
    ReplyView: (("payload", "payload_encoding"),),
    SignalInfo: (("payload", "payload_encoding"),),
}
"""The parts of results that have payloads, with the field of each payload and of its encoding, if any."""

log = logging.getLogger("flowfabric")


class Codec(Protocol):
    """A transformation of stored bytes, for ``FlowFabric(codec=...)``. Methods may be plain or async.

    A codec that hides values also has ``digest(data) -> bytes``, which returns a keyed digest.
    """

    @property
    def name(self) -> str:
        """A short lower-case word, which is stored with every value that the codec has changed."""

    def encode(self, data: bytes, /) -> bytes | Awaitable[bytes | None] | None:
        """Return the bytes to store, or None to store ``data`` as it is."""

    def decode(self, data: bytes, /) -> bytes | Awaitable[bytes]:
        """Return the bytes that ``encode`` was given."""


class Codecs:
    """The codecs of one app, in the order in which they encode. The object is a layer for an engine.

    Attributes:
        offload: the ``Offload`` codec, if there is one.
        hides: whether a codec has a keyed digest, so that no plain digest of a value may be stored.
        workers: the instance ids of the workers whose claims are not decoded by the layer. They decode each
            claim in its run's task, so that a slow one delays no other.

    Raises:
        InvalidInput: a codec lacks a method or a valid name, or ``Offload`` is not the last.
    """

    def __init__(self, codec: Codec | Sequence[Codec]) -> None:
        codecs = list(codec) if isinstance(codec, Sequence) else [codec]
        self._codecs: dict[str, Codec] = {}
        for one in codecs:
            name = getattr(one, "name", None)
            if not all(callable(getattr(one, method, None)) for method in ("encode", "decode")):
                raise refusal("codec", type(one).__name__, "an object with a name, encode() and decode()")
            if not isinstance(name, str) or not _NAME.fullmatch(name) or name in (*_RESERVED, *self._codecs):
                raise refusal(
                    "codec", name, "named by a short lower-case word of its own", rule_is="condition"
                )
            self._codecs[name] = one
        if len(codecs) > CODECS_MAX:
            raise refusal("codec", len(codecs), f"at most {CODECS_MAX} codecs")
        if any(isinstance(one, Offload) for one in codecs[:-1]):
            raise refusal("codec", "Offload", "the last codec, so that a sweep can read its references")
        self.offload = next((one for one in codecs if isinstance(one, Offload)), None)
        self._digesting = next((one.name for one in codecs if getattr(one, "digest", None)), None)
        self.hides = self._digesting is not None
        self.is_read_only = False
        self._fingerprint_key = b""
        self.workers: set[str] = set()
        self._threads = {name: ThreadPool(f"flowfabric-codec {name}", THREADS_MAX) for name in self._codecs}

    def __call__(self, inner: EntryPoint) -> EntryPoint:
        """Return an entry point that applies the codecs around ``inner``."""
        return _Coding(inner, self)

    def read_only(self) -> Codecs:
        """Return a copy that decodes and computes digests, but encodes nothing and so writes no blob."""
        twin = copy.copy(self)
        twin.workers, twin.is_read_only = set(), True
        return twin

    def reading_with(self, codec: Codec) -> Codecs:
        """Return a read-only copy in which an async codec replaces any other of its name."""
        twin = self.read_only()
        twin._codecs = {**self._codecs, codec.name: codec}  # noqa: SLF001 - the same class
        return twin

    async def encode(
        self,
        data: bytes,
        encoding: str | None,
        *,
        is_compared: bool = False,
        items: int | None = None,
        offloads: bool = True,
    ) -> tuple[bytes, str | None]:
        """Return a payload to store, with its encoding. With ``is_compared``, it includes a digest.

        A payload in which no sweep looks for references, such as a frame's, needs ``offloads=False``.
        """
        if self.is_read_only or coded_header(data, encoding) is not None:
            return data, encoding
        body, names = data, []
        for name, codec in self._codecs.items():
            if _is_left_as_it_is(codec, body) or (codec is self.offload and not offloads):
                continue
            if (changed := await self._apply(name, "encode", body)) is not None:
                body = changed
                names.append(name)
        if not names:
            return data, encoding
        digest = await self.digest(without_marks(data, encoding)) if is_compared else b""
        header = Header(
            codecs=tuple(names), size=len(data), encoding=encoding, digest=digest.hex(), items=items
        )
        return wrap(header, body)

    async def digest(self, data: bytes) -> bytes:
        """Return a SHA-256 digest of plain data, which is keyed if a codec hides values."""
        keyed = None if self._digesting is None else await self._apply(self._digesting, "digest", data)
        return hashlib.sha256(data if keyed is None else keyed).digest()

    async def load_fingerprint_key(self) -> None:
        """Derive the key of ``stored_fingerprint`` from the codec that hides values, once."""
        self._fingerprint_key = self._fingerprint_key or await self.digest(b"fingerprints")

    def stored_fingerprint(self, fingerprint: int) -> int:
        """Return a call's fingerprint as the journal has it: keyed, if a codec hides values.

        Its upper half is keyed by itself, because that half of a group's fingerprint ignores the order.
        """
        if not (self.hides and fingerprint):
            return fingerprint
        assert self._fingerprint_key
        parts = fingerprint.to_bytes(8)[:5], fingerprint.to_bytes(8)
        digests = (hashlib.blake2b(part, key=self._fingerprint_key, digest_size=3).digest() for part in parts)
        return int.from_bytes(b"".join(digests))

    async def _decode(self, data: bytes, header: Header) -> tuple[bytes, str | None]:
        if (parts := parts_of(data, f"+{PARTS}")) is not None:
            plain = [
                payload if (own := coded_header(*payload)) is None else await self._decode(payload[0], own)
                for payload in parts.payloads
            ]
            if parts.fields is not None:
                return embedded({**parts.fields, **parts.numbers}, "input", *plain[0]), "json"
            return joined_arrays(*(array for array, _ in plain)), "json"
        body = body_of(data)
        for name in reversed(header.codecs):
            if name not in self._codecs:
                raise Undecodable(f"the app has no codec {name!r}")
            try:
                decoded = await self._call(name, "decode", body)
            except Undecodable, Unencodable:
                raise
            except Exception as error:
                # The error's text is only logged, because this message may be stored.
                raise errors.CodecUnavailable(
                    f"The codec {name!r} could not decode a value ({type(error).__name__}). Check its "
                    "bucket or key service, then try again.",
                    codec=name,
                ) from error
            if decoded is None:
                raise Undecodable(f"the codec {name!r} returned None")
            body = decoded
        return body, header.encoding

    async def _decoded(self, data: bytes, header: Header | None) -> tuple[bytes, str | None] | None:
        """Return a plain payload with its encoding, or None if it is not coded or cannot be decoded."""
        try:
            return None if header is None else await self._decode(data, header)
        except errors.CodecUnavailable as error:
            log.warning("the codec %s failed: %r", error.details["codec"], error.__cause__)
            if needs_values.get() or current_guard.get() is not None:
                raise
            return None
        except Exception as error:  # noqa: BLE001 - damaged data may raise anything; the reader is told
            log.warning("a stored value cannot be decoded: %s: %s", type(error).__name__, error)
            return None

    async def encode_command[C](self, command: C) -> C:
        """Return a command with its inputs or its signal encoded."""
        given: Any = command
        # The worker has keyed a compensation's fingerprint.
        if self.hides and getattr(given, "fingerprint", None) and not getattr(given, "compensation", None):
            await self.load_fingerprint_key()
            # Fingerprints under different keys cannot be compared, so their bases must differ too.
            fingerprint, basis = map(self.stored_fingerprint, (given.fingerprint, given.basis))
            given = replace(given, fingerprint=fingerprint, basis=basis)
        if self.hides and type(command) is SuspendBranchesArgs:
            given = replace(given, waits=tuple(map(_without_reason, given.waits)))
        elif self.hides:
            given = _without_reason(given)
        if type(command) is SubmitFlowArgs:
            given = replace(given, executions=[await self._with_digests(one) for one in given.executions])
        elif type(command) in (CreateScheduleArgs, DeclareScheduleArgs):
            if given.submission is not None and given.submission.call_digests:
                given = replace(given, submission=await self._with_digests(given.submission))
        elif type(command) is CreateExecutionArgs and given.idempotency_key:
            given = await self._with_digests(given)
        if self.hides and type(command) is CreateExecutionArgs:
            plain = {name: getattr(given, name) for name in ("input_digest", "reduced_digest")}
            given = replace(given, **{name: await self.digest(one) for name, one in plain.items() if one})
        if (field := LISTED_SUBMISSIONS.get(type(command))) is not None:
            listed = tuple([await self.encode_command(one) for one in getattr(given, field)])
            given = replace(given, **{field: listed})
        elif isinstance(getattr(command, "submission", None), CreateExecutionArgs):
            given = replace(given, submission=await self.encode_command(given.submission))
        elif (field := _SENT.get(type(command))) and (data := getattr(command, field)) is not None:
            data, encoding = await self.encode(
                data, given.payload_encoding, is_compared=True, items=_items(given)
            )
            given = replace(given, **{field: data}, payload_encoding=encoding)
        encoded: C = given
        return encoded

    async def _with_digests(self, args: CreateExecutionArgs) -> CreateExecutionArgs:
        """Add the digests of a submission's arguments, while its input is still plain."""
        digests = [await self.digest(one) if self.hides else one for one in submitted_digests(args)]
        return replace(args, call_digests=tuple(digests)) if digests else args

    async def decode_result(self, result: Any) -> Any:
        """Return a command's result, or a part of it, with its payloads decoded."""
        if type(result) in (tuple, list):
            parts = [await self.decode_result(part) for part in result]
            return result if all(map(operator.is_, parts, result, strict=True)) else type(result)(parts)
        if not isinstance(result, msgspec.Struct):
            return result
        changes: dict[str, Any] = {}
        for name in result.__struct_fields__:
            part = getattr(result, name)
            if (
                isinstance(part, (tuple, list, msgspec.Struct))
                and (new := await self.decode_result(part)) is not part
            ):
                changes[name] = new
        for name, encoding_name in _RECEIVED.get(type(result), ()):
            data = getattr(result, name)
            header = coded_header(data, getattr(result, encoding_name)) if encoding_name else header_of(data)
            if (plain := await self._decoded(data, header)) is not None:
                changes |= {name: plain[0], **({encoding_name: plain[1]} if encoding_name else {})}
        if type(result) is JournalEntry:
            changes |= await self._entry_changes(result)
        elif type(result) is StreamFrame:
            header = coded_header(result.payload, result.fields.get("encoding"))
            if (plain := await self._decoded(result.payload, header)) is not None:
                changes = {"payload": plain[0], "fields": result.fields | {"encoding": plain[1]}}
        return replace(result, **changes) if changes else result

    async def _entry_changes(self, entry: JournalEntry) -> dict[str, Any]:
        if any(coded_header(signal.payload, signal.payload_encoding) for signal in entry.signals):
            return {"is_checked": False}  # The engine could not compare the signal with its schema.
        value = entry.value
        if value is None or MARKER not in value[:32]:
            return {}
        if (header := header_of(value)) is not None:
            return {"value": plain[0]} if (plain := await self._decoded(value, header)) else {}
        with suppress(msgspec.DecodeError, UnicodeError):
            data, encoding = msgspec.msgpack.decode(value, type=tuple[bytes, str])
            if plain := await self._decoded(data, coded_header(data, encoding)):
                return {"value": msgspec.msgpack.encode(plain)}
        return {}

    async def decode_reply(self, command: Command[Any], result: Any) -> Any:
        """Return the result of a command with its payloads decoded."""
        if getattr(command, "worker_instance_id", None) in self.workers:
            return result  # A batch of claims, or one of the claims that the engine makes for it.
        if type(command) is GetExecutionResultArgs and isinstance(result, bytes):
            return (await self._decoded(result, header_of(result)) or (result,))[0]
        return await self.decode_result(result)

    async def _apply(self, name: str, method_name: str, data: bytes) -> bytes | None:
        """Call a codec's ``encode`` or ``digest``. A handler's calls get its own error, and retry it."""
        try:
            return await self._call(name, method_name, data)
        except Unencodable, errors.FlowFabricError:
            raise
        except Exception as error:
            if current_guard.get() is not None:
                raise
            raise errors.CodecUnavailable(
                f"The codec {name!r} could not encode a value ({type(error).__name__}). Check its bucket or "
                "key service, then try again.",
                codec=name,
            ) from error

    async def _call(self, name: str, method_name: str, data: bytes) -> bytes | None:
        """Call a codec's method. A plain method runs in a thread, because it may block."""
        method = getattr(self._codecs[name], method_name)
        if inspect.iscoroutinefunction(method):
            result = await method(data)
        elif inspect.isawaitable(result := await self._threads[name].run(method, data)):
            result = await result
        if result is not None and not isinstance(result, (bytes, bytearray, memoryview)):
            raise Unencodable(
                f"a codec must return bytes, but {method_name} returned a {type(result).__name__}"
            )
        return None if result is None else bytes(result)


class _Coding:
    """The entry point that applies an app's codecs."""

    def __init__(self, inner: EntryPoint, codecs: Codecs) -> None:
        self._inner, self._codecs = inner, codecs

    async def execute[R](self, command: Command[R], **options: Unpack[CallOptions]) -> R:
        [command], refusals = await self._read_inputs([command], options.get("namespace"))
        if refusals:
            raise refusals[0]
        outcome = await self._inner.execute(await self._codecs.encode_command(command), **options)
        decoded: R = await self._codecs.decode_reply(command, outcome)
        return decoded

    async def execute_many[R](
        self, commands: Sequence[Command[R]], **options: Unpack[BatchOptions]
    ) -> list[R | Exception]:
        commands, refusals = await self._read_inputs(commands, options.get("namespace"))
        if not refusals:
            return await self._execute_coded(commands, options)
        kept = [position for position in range(len(commands)) if position not in refusals]
        if (ids := options.get("request_ids")) is not None:
            options["request_ids"] = [ids[position] for position in kept]
        outcomes = iter(await self._execute_coded([commands[position] for position in kept], options))
        return [refusals.get(position) or next(outcomes) for position in range(len(commands))]

    async def _execute_coded[R](
        self, commands: Sequence[Command[R]], options: BatchOptions
    ) -> list[R | Exception]:
        encoded = [await self._codecs.encode_command(command) for command in commands]
        outcomes = await self._inner.execute_many(encoded, **options)
        decoded: list[R | Exception] = []
        for command, outcome in zip(commands, outcomes, strict=True):
            try:
                decoded.append(await self._codecs.decode_reply(command, outcome))
            except errors.CodecUnavailable as error:
                decoded.append(error)
        return decoded

    async def _read_inputs[C](
        self, commands: Sequence[C], caller_namespace: str | None
    ) -> tuple[list[C], dict[int, errors.InvalidInput]]:
        execute = partial(self._inner.execute, namespace=caller_namespace)

        async def declared(namespace: str, kind: str) -> list[HandlerDeclaration]:
            page = await execute(ListDeclarationsArgs(namespace=namespace, kind=kind))
            return [one.declaration for one in page.declarations if one.is_served or one.is_current]

        read, refusals = await read_plain_inputs(commands, declared, execute)
        for position, command in enumerate(read):
            try:
                read[position] = await with_whole_message(
                    command, partial(self.execute, namespace=caller_namespace)
                )
            except errors.InvalidInput as refusal:
                refusals[position] = refusal
        return read, refusals


def payloads_in(result: object) -> Iterator[tuple[bytes | None, str | None]]:
    """Yield the payloads in a result that the codecs decode, if they have an encoding, with that encoding."""
    parts: Iterable[object] = ()
    if isinstance(result, msgspec.Struct):
        parts = msgspec.structs.astuple(result)
    elif isinstance(result, (tuple, list, dict)):
        parts = result.values() if isinstance(result, dict) else result
    for part in parts:
        yield from payloads_in(part)
    for name, encoding_name in _RECEIVED.get(type(result), ()):
        if encoding_name is not None:
            yield getattr(result, name), getattr(result, encoding_name)


def _items(command: object) -> int | None:
    """Return the length of a submission's list, if the submission may join a batch."""
    if not isinstance(command, CreateExecutionArgs) or command.payload_encoding not in (None, "json"):
        return None
    if command.overlap.size if command.overlap is not None else command.declared_parts:
        return array_length(command.input_payload)
    return None


def _without_reason(wait: Any) -> Any:
    """Return a wait without the reason for which it puts a signal aside, which may quote the signal."""
    unreadable = getattr(wait, "instead_of", None)
    return wait if unreadable is None else replace(wait, instead_of=replace(unreadable, reason=WITHHELD))


def _is_left_as_it_is(codec: Codec, data: bytes) -> bool:
    """Return whether a value is too small for ``Offload``, and so need not wait for one of its threads."""
    is_offload = isinstance(codec, Offload) and getattr(codec.encode, "__func__", None) is Offload.encode
    return is_offload and len(data) <= cast("Offload", codec).above
