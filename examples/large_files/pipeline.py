"""Turns a large file of payments into a statement. Stored values are encrypted, and large ones are on S3."""

import csv
import io
import logging
import os
from collections import Counter
from collections.abc import Iterable

from flowfabric import Fatal, FlowFabric, SyncTask, step
from flowfabric.codec import Encrypt, Offload

log = logging.getLogger("pipeline")

ff = FlowFabric(
    codec=[
        Encrypt({"first": bytes.fromhex(os.environ["PIPELINE_KEY"])}),
        Offload(os.environ["PIPELINE_BLOBS"]),
    ],
)


@ff.handler(retries=3)
def statement(task: SyncTask, payments: bytes) -> bytes:
    cleaned = clean(payments)
    return add_balances(cleaned)


@step
def clean(payments: bytes) -> bytes:
    """Check the rows of id, customer and cents, and drop repeated payments."""
    log.info("Cleaning %d bytes", len(payments))
    unique = {}
    try:
        for payment_id, customer, cents in read_rows(payments):
            unique.setdefault(payment_id, (payment_id, customer, int(cents)))
    except ValueError, csv.Error:
        # Errors are stored unencrypted, and the original one may quote the file.
        raise Fatal(f"the row after {len(unique)} valid payments is invalid") from None
    return write_rows(unique.values())


@step
def add_balances(payments: bytes) -> bytes:
    """Group the payments by customer, and add the customer's balance to each."""
    log.info("Adding balances to %d bytes", len(payments))
    balances, rows = Counter(), []
    for payment_id, customer, cents in sorted(read_rows(payments), key=lambda row: row[1]):
        balances[customer] += int(cents)
        rows.append((payment_id, customer, cents, balances[customer]))
    return write_rows(rows)


def read_rows(data: bytes) -> Iterable[list[str]]:
    return csv.reader(io.StringIO(data.decode("utf-8-sig"), newline=""))


def write_rows(rows: Iterable[tuple]) -> bytes:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue().encode()
