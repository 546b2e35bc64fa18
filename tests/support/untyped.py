"""A value with every class that comes back although no type is named. Compare it by its ``repr``."""

import enum
import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


ROW = {
    "price": Decimal("40.10"),
    "id": UUID(int=7),
    "times": [date(2027, 1, 4), time(9, 30), datetime(2027, 1, 4, 12, tzinfo=UTC), timedelta(days=2)],
    "seal": b"seal",
    "status": Status.PAID,
    "discounts": {7: 20},
    "text": "40.10",
}
PLAIN_ROW = json.loads(msgspec.json.encode(ROW))
"""What other languages and releases up to 0.2.0 read."""
