"""The storage layout of frames: stream keys, entry ids and encoding.

Readers see one frame stream per attempt. Stores keep it as three *parts*, one per stream mode, so that
trimming or expiring the frames of one mode never affects the others. Entry ids increase strictly across all
three parts, so merging the parts by id restores the single stream.
"""

from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.streams import StreamFrame
from flowfabric.core.work import Frame

Position = tuple[int, int]
"""A stream entry's id as ``(milliseconds, sequence)``."""

DURABLE: Final = "durable"
SUMMARY: Final = "summary"
LIVE: Final = "live"
PARTS: Final = (DURABLE, SUMMARY, LIVE)

BEFORE_ALL: Final = (0, 0)
POSITION_MAX: Final = 2**63 - 1
"""An upper bound for both numbers of an entry id, small enough for every store's integer type."""


class _StoredFrame(msgspec.Struct, frozen=True):
    fields: dict[str, str]
    payload: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_StoredFrame).decode


def stream_key(execution_id: str, attempt_index: int, part: str) -> str:
    """Return the storage key for the frames of one stream mode in an attempt's stream."""
    return f"{execution_id}/{attempt_index}/{part}"


def stream_keys(execution_id: str, attempt_index: int) -> tuple[str, ...]:
    """Return the three storage keys of an attempt's stream, one for each stream mode."""
    return tuple(stream_key(execution_id, attempt_index, part) for part in PARTS)


def entry_id(position: Position) -> str:
    """Format a position as the entry id that readers see.

    >>> entry_id((1760000003000, 2))
    '1760000003000-2'
    """
    return f"{position[0]}-{position[1]}"


def position_before(position: Position) -> Position:
    """Return the position immediately before the given position.

    >>> position_before((5, 7)), position_before((5, 0)) == (4, POSITION_MAX)
    ((5, 6), True)
    """
    ms, seq = position
    return (ms, seq - 1) if seq else (ms - 1, POSITION_MAX)


def parse_position(text: str, *, missing_seq: int) -> Position:
    """Parse an entry id into a position, clamping each number to ``POSITION_MAX``.

    >>> parse_position("5", missing_seq=0), parse_position("5-7", missing_seq=0)
    ((5, 0), (5, 7))
    """
    ms, _, seq = text.partition("-")
    return _clamped_int(ms), _clamped_int(seq) if seq else missing_seq


def _clamped_int(digits: str) -> int:
    significant = digits.lstrip("0")
    if len(significant) > len(str(POSITION_MAX)):
        return POSITION_MAX
    return min(int(significant or "0"), POSITION_MAX)


def encode_frame(stream: str, position: Position, fields: dict[str, str], payload: bytes) -> Frame:
    """Encode a frame for storage, with its fields sorted by name."""
    ms, seq = position
    return Frame(stream, ms, seq, _encode(_StoredFrame(dict(sorted(fields.items())), payload)))


def decode_frame(frame: Frame) -> StreamFrame:
    """Decode a stored frame. Its fields are sorted by name."""
    position = entry_id((frame.ms, frame.seq))
    try:
        stored = _decode(frame.data)
    except msgspec.DecodeError as error:
        raise errors.StoreCorrupt(stream=frame.stream, entry_id=position) from error
    return StreamFrame(id=position, fields=stored.fields, payload=stored.payload)
