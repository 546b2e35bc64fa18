"""The mapping from ids to partitions, which every client must compute in the same way.

The partition index is the CRC-16/XMODEM of the id's bytes, modulo the family's partition count. If an id
already contains a partition tag, that tag is used and never recomputed.
"""

import re
from binascii import crc_hqx
from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.limits import U16_MAX
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput
from flowfabric.util import constants

FLOW_PARTITIONS: Final = constants.FLOW_PARTITIONS
BUDGET_PARTITIONS: Final = 32
QUOTA_PARTITIONS: Final = 32

PartitionIndex: TypeAlias = Annotated[int, Meta(ge=0, le=U16_MAX)]
PartitionKey: TypeAlias = Annotated[str, Meta(pattern=r"\A\{(fp|b|q):[0-9]{1,5}\}\Z")]

_BODY = re.compile(r"([^:]*):([^:]*)", re.DOTALL)
_DECIMAL = re.compile(r"[0-9]{1,5}", re.ASCII)
_FNV_OFFSET = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3
_U64 = 0xFFFFFFFFFFFFFFFF


class PartitionFamily(Word):
    """The three sets of partitions: for flows, budgets and quotas. Runs use the flow partitions."""

    FLOW = "fp"
    BUDGET = "b"
    QUOTA = "q"


class PartitionKeyError(InvalidInput):
    """The partition key is malformed. Pass a key such as {fp:7} exactly as it was returned."""


class Partition(Value):
    """A partition, identified by its family and index."""

    family: PartitionFamily = PartitionFamily.FLOW
    index: PartitionIndex

    @property
    def key(self) -> PartitionKey:
        """The partition key as it is serialised, such as ``{fp:7}``."""
        return f"{{{self.family}:{self.index}}}"


class PartitionCounts(Value):
    """The number of flow, budget and quota partitions in a deployment."""

    flow: Annotated[int, Meta(ge=1, le=U16_MAX)] = FLOW_PARTITIONS
    budget: Annotated[int, Meta(ge=1, le=U16_MAX)] = BUDGET_PARTITIONS
    quota: Annotated[int, Meta(ge=1, le=U16_MAX)] = QUOTA_PARTITIONS


def crc16(data: bytes) -> int:
    """Compute CRC-16/XMODEM.

    >>> hex(crc16(b"123456789"))
    '0x31c3'
    """
    return crc_hqx(data, 0)


def fnv1a_64(data: bytes) -> int:
    """Compute the 64-bit FNV-1a hash, which spreads workers over partitions."""
    value = _FNV_OFFSET
    for byte in data:
        value = ((value ^ byte) * _FNV_PRIME) & _U64
    return value


def partition_index(data: bytes, count: int = FLOW_PARTITIONS) -> int:
    """Hash ``data`` to one of ``count`` partitions."""
    return crc_hqx(data, 0) % count


def parse_partition_key(text: str) -> Partition:
    """Parse a key such as ``{fp:7}``.

    Raises:
        PartitionKeyError: the rule is ``MissingBraces``, ``MalformedBody``,
            ``UnknownFamilyPrefix`` or ``InvalidIndex``.
    """
    if not (text.startswith("{") and text.endswith("}") and len(text) > 1):
        raise _key_error(text, "MissingBraces")
    body = _BODY.fullmatch(text[1:-1])
    if body is None:
        raise _key_error(text, "MalformedBody")
    prefix, digits = body.groups()
    if prefix not in tuple(PartitionFamily):
        raise _key_error(text, "UnknownFamilyPrefix")
    if not _DECIMAL.fullmatch(digits) or int(digits) > U16_MAX:
        raise _key_error(text, "InvalidIndex")
    return Partition(family=PartitionFamily(prefix), index=int(digits))


def _key_error(text: str, rule: str) -> PartitionKeyError:
    return PartitionKeyError(field="partition_key", value=repr(text[:64]), rule=rule, rule_is="problem")
