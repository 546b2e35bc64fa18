"""Changes to stored records that bypass the engine, for the audit to find."""

from flowfabric.core.records import (
    encode_record,
)


async def change(bed, record_type, identity, **fields):
    """Store a record with other fields behind the engine's back."""
    record = await bed.get(record_type, identity)
    for name, value in fields.items():
        setattr(record, name, value)
    version = bed.store._records[record.key][0]
    bed.store._put_record(record.key, version, encode_record(record))
    bed.forget()


def remove(bed, key):
    """Take a record away behind the engine's back."""
    bed.store._remove_record(key)
    bed.forget()


def overwrite(bed, key, data):
    """Store other bytes under a key behind the engine's back."""
    bed.store._put_record(key, bed.store._records[key][0], data)
    bed.forget()
