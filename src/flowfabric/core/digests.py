"""Digests of requests and inputs."""

import hashlib
from typing import Any

import msgspec

_encode_sorted = msgspec.msgpack.Encoder(order="deterministic").encode


def content_digest(content: Any) -> bytes:
    """Return a SHA-256 digest, used to distinguish requests that have the same idempotency key."""
    return hashlib.sha256(_encode_sorted(content)).digest()
