"""Step names that look like the engine's own journal entries."""

import hashlib

import pytest

from flowfabric.core.journal import roles

NAMES = [
    "items[0] charge",
    *(f"items[0]{suffix}" for suffix in (*roles.SUFFIXES.values(), " copy", " stop")),
    "items[0] > inner",
    "2027/1 > archive",
    "price > 100",
    "note 'phase'",
    "set_tags 'phase'",
    "usage report",
    "on_rollback refund",
    "waitpoint review",
    "ff.run.result",
    "race",
    "child care",
    "left at work",
    "flowfabric order 17",
    "flowfabric order of the handler",
    hashlib.sha256(b"a file").hexdigest(),
    "x" * 249 + "[0] try",
]
every_name = pytest.mark.parametrize("name", NAMES, ids=lambda name: name[:32])
