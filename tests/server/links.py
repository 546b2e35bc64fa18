"""Helpers that read approval links."""

from __future__ import annotations

import base64
import json
from typing import Any

PUBLIC = "https://flows.example"


def opened(link: str) -> dict[str, Any]:
    """What the page reads from a link."""
    fragment = link.partition("#")[2]
    found: dict[str, Any] = json.loads(base64.urlsafe_b64decode(fragment + "=" * (-len(fragment) % 4)))
    return found


def held(link):
    parts = opened(link)
    return {
        "execution_id": parts["e"],
        "waitpoint_id": parts["w"],
        "token": parts["t"],
        "name": parts["n"],
        "who": parts.get("p", "ada"),
    }
