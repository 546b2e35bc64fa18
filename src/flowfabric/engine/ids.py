"""Id generation. This is the only module that derives ids from randomness and the clock."""

import os
import time
from binascii import crc_hqx, hexlify
from typing import Final

from flowfabric.contracts.ids import ExecutionId, flow_partition, lane_partition, parse_uuid
from flowfabric.contracts.partitions import FLOW_PARTITIONS
from flowfabric.contracts.suspensions import FreshWaitpoint
from flowfabric.util.forks import after_fork, notice_fork

STICKY_IDS: Final = 32
STICKY_S: Final = 0.05
"""The maximum time for which consecutive submissions share a partition.

Because of this limit, a retried submission can go to a different shard.
"""
MINTED_AT_ONCE: Final = 256

_FORM: Final = "xxxxxxxx-xxxx-4xxx-vxxx-xxxxxxxxxxxx "
_VARIANT: Final = bytes.maketrans(b"0123456789abcdef", b"89ab" * 4)
_FRACTIONS: Final = 4_096
"""The number of parts of a millisecond that an id can tell apart."""
_AHEAD_MAX: Final = 1_000 * _FRACTIONS
"""How far ids may be ahead of the clock. A greater distance means that the clock was set back."""

_last_time = 0
_unused: list[str] = []
"""A pool of pre-generated random UUIDs. Generating many at once costs little more than generating one."""

# Empty the pool in a forked child, which would otherwise hand out the same ids as its parent.
after_fork(_unused.clear)


def new_uuid4() -> str:
    """Return a new random UUID. This function is thread-safe."""
    notice_fork()
    while True:
        try:
            return _unused.pop()
        except IndexError:
            width = len(_FORM)
            text = bytearray(hexlify(os.urandom(width * MINTED_AT_ONCE // 2)))
            for column, mark in enumerate(_FORM):
                if mark == "v":
                    text[column::width] = text[column::width].translate(_VARIANT)
                elif mark != "x":
                    text[column::width] = mark.encode() * MINTED_AT_ONCE
            _unused.extend(text.decode().split())


new_lease_id = new_attempt_id = new_signal_id = new_waitpoint_id = new_suspension_id = new_flow_id = new_uuid4


def new_uuid7(now_ms: int | None = None) -> str:
    """Return a new UUID that sorts by time, which keeps new index entries close together."""
    global _last_time  # noqa: PLW0603 - the order holds for the whole process
    # The fraction of a millisecond keeps ids in their order (RFC 9562, method 3). While a coarse clock stands
    # still, it counts instead. No call lies between reading and writing the count, so threads cannot mix.
    now = time.time_ns() * _FRACTIONS // 1_000_000
    _last_time = now = _last_time + 1 if 0 <= _last_time - now < _AHEAD_MAX else now
    instant = f"{now // _FRACTIONS if now_ms is None else now_ms:012x}"
    return f"{instant[:8]}-{instant[8:]}-7{now % _FRACTIONS:03x}{new_uuid4()[18:]}"


def new_execution_id(
    *,
    lane: str | None = None,
    flow_id: str | None = None,
    partition: int | None = None,
    quota_key: str | None = None,
    now_ms: int | None = None,
    partitions: int = FLOW_PARTITIONS,
) -> ExecutionId:
    """Return a new execution id.

    By default the partition is derived from the id's own UUID. Pass ``flow_id`` to use that flow's partition,
    ``lane`` to use that lane's partition, or ``partition`` to choose the partition explicitly. Ids with the
    same ``quota_key`` share a partition, so that they sort in the order in which they were generated. The
    name of a lock is used in the same way, which puts an execution into its lock's partition.
    """
    uuid = new_uuid7(now_ms)
    if partition is None and quota_key:
        partition = crc_hqx(quota_key.encode(errors="replace"), 0) % partitions
    elif partition is None:
        partition = _choose_partition(uuid, lane, flow_id, partitions)
    return f"{{fp:{partition}}}:{uuid}"


def execution_id_of(own: str, quota_key: str | None) -> ExecutionId:
    """Build an execution id from the UUID ``own``.

    The partition is derived from the quota key if there is one, and otherwise from the UUID's first eight
    characters. UUIDs with the same prefix thus share a partition, and the resulting ids sort in the same
    order as the UUIDs.
    """
    spread = quota_key.encode(errors="replace") if quota_key else own[:8].encode()
    return f"{{fp:{crc_hqx(spread, 0) % FLOW_PARTITIONS}}}:{own}"


class StickyIds:
    """An id generator that puts consecutive submissions into the same partition for a short while.

    Executions that are adjacent in a queue tend to be claimed and completed together. A clustered store needs
    one commit per shard, so keeping them in one partition saves commits.
    """

    def __init__(self) -> None:
        self._partition = self._left = 0
        self._until = 0.0

    def mint(self, quota_key: str | None) -> ExecutionId:
        """Return the id for the next submission.

        If a quota key is given, that key determines the partition.
        """
        if quota_key:
            return new_execution_id(quota_key=quota_key)
        if self._left <= 0 or time.monotonic() >= self._until:
            self._partition = int.from_bytes(os.urandom(4)) % FLOW_PARTITIONS
            self._left, self._until = STICKY_IDS, time.monotonic() + STICKY_S
        self._left -= 1
        return new_execution_id(partition=self._partition)


def deterministic_execution_id(
    text: str,
    *,
    lane: str | None = None,
    flow_id: str | None = None,
    partitions: int = FLOW_PARTITIONS,
) -> ExecutionId:
    """Derive an execution id from a caller's UUID, so that a repeated submission gets the same id.

    Raises:
        InvalidInput: the text is not a UUID.
    """
    canonical = parse_uuid(text, "execution_id")
    partition = _choose_partition(canonical, lane, flow_id, partitions)
    return f"{{fp:{partition}}}:{canonical}"


def _choose_partition(uuid: str, lane: str | None, flow_id: str | None, count: int) -> int:
    if flow_id is not None:
        return flow_partition(flow_id, count)
    if lane is not None:
        return lane_partition(lane, count)
    return crc_hqx(bytes.fromhex(uuid.replace("-", "")), 0) % count


def fresh_waitpoint() -> FreshWaitpoint:
    """Return a new waitpoint whose key is ``wpk:<waitpoint id>``."""
    waitpoint_id = new_waitpoint_id()
    return FreshWaitpoint(waitpoint_id=waitpoint_id, waitpoint_key=f"wpk:{waitpoint_id}")
