"""The library of Lua functions that run on the Valkey server.

The library is assembled on first use from the files in ``functions``. The names of the library and its
functions end with a digest of the source. Several FlowFabric versions can therefore share a server, each with
its own functions, and loading a library is idempotent.
"""

import hashlib
import re
from functools import cache
from importlib.resources import files
from typing import Final

import msgspec

lazy from flowfabric.stores.valkey.connection import Command
lazy from flowfabric.stores.valkey.keys import Range

PARTS: Final = ("shared", "commit", "log", "scopes", "take", "upgrade")
"""The library's Lua files, in order. The first file defines helpers that the others use."""
DIGEST_CHARS: Final = 12


class Library(msgspec.Struct, frozen=True):
    """The Lua library's source and the digest that identifies this version of it."""

    digest: str
    source: str

    @property
    def name(self) -> str:
        """The library's name on the server."""
        return f"flowfabric_{self.digest}"

    def function(self, name: str) -> str:
        """Return the server-side name of a library function."""
        return f"ff_{name}_{self.digest}"

    def list_scopes(self, index: str, bounds: Range, limit: int) -> Command:
        """Build the command that lists the scopes of an index that have rows within ``bounds``."""
        return ("FCALL_RO", self.function("list_scopes"), 1, index, bounds.start, bounds.end, limit)

    def read_snapshot(self, indexes: list[str], bounds: Range, limit: int) -> Command:
        """Build the command that reads the rows within ``bounds`` of several indexes at one instant."""
        function = self.function("read_snapshot")
        return ("FCALL_RO", function, len(indexes), *indexes, bounds.start, bounds.end, limit)


@cache
def library() -> Library:
    """Assemble the Lua library of this FlowFabric version."""
    folder = files(__package__).joinpath("functions")
    body = "\n".join(folder.joinpath(f"{part}.lua").read_text(encoding="utf-8") for part in PARTS)
    digest = hashlib.sha256(body.encode()).hexdigest()[:DIGEST_CHARS]
    register = (
        "local function register(name, callback, flags)\n"
        "  server.register_function{\n"
        f"    function_name = 'ff_' .. name .. '_{digest}', callback = callback, flags = flags}}\n"
        "end\n"
    )
    # Both servers know the Lua API as `redis`. Renaming it in the files would change the digest, and so make
    # every deployment load the same functions again.
    code = re.sub(r"\bserver\.(?=p?call|error_reply|register_function)", "redis.", f"{register}\n{body}")
    return Library(digest=digest, source=f"#!lua name=flowfabric_{digest}\n{code}")
