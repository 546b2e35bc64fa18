"""Reading a JSON Lines file of any size in bounded memory.

The whole file is checked before its first line is used, so that a file with a syntax error changes nothing.
Its lines wait in a temporary file meanwhile: standard input cannot be read twice, and a file may change.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, Final, NamedTuple

from flowfabric.cli.exits import UsageError
from flowfabric.cli.values import json_error, source_of
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
from flowfabric.errors import InvalidInput
from flowfabric.util.textfiles import read_lines

BATCH_LINES: Final = 500
BATCH_BYTES: Final = 4 * 1024 * 1024
_SPLIT_ARRAY: Final = "put each item on a line of its own, as `jq -c '.[]'` does"


class Line(NamedTuple):
    """A line that is not blank."""

    number: int
    data: bytes | None
    """Valid JSON, or None if the line is larger than a payload may be."""


class JsonLines(NamedTuple):
    """The checked lines of a file."""

    source: str
    total: int
    spool: IO[bytes]

    def batches(self) -> Iterator[list[Line]]:
        """Yield the lines in order, in batches of bounded length and size."""
        batch, size = list[Line](), 0
        self.spool.seek(0)
        for entry in self.spool:
            number, _, data = entry.rstrip(b"\n").partition(b" ")
            batch.append(Line(int(number), data or None))
            size += len(data)
            if len(batch) == BATCH_LINES or size >= BATCH_BYTES:
                yield batch
                batch, size = [], 0
        if batch:
            yield batch

    def note(self) -> str | None:
        """Return a note if the file is empty or is one JSON array on a single line, or else None."""
        if not self.total:
            return f"there is nothing to submit: {self.source} is empty, or has only blank lines"
        # A line that is too large has no data, and is probably an array too.
        if self.total == 1 and (next(self.batches())[0].data or b"[").startswith(b"["):
            return (
                f"{self.source} has only one line, which is the input of one run; "
                f"for a run per item of an array, {_SPLIT_ARRAY}"
            )
        return None


@contextmanager
def json_lines(path: str) -> Iterator[JsonLines]:
    """Check the lines of a file or of standard input (``-``), and keep them during the block.

    Raises:
        UsageError: the file is unreadable, or a line is not valid JSON.
    """
    source, total = source_of(path), 0
    with ExitStack() as stack:
        spool = stack.enter_context(SpooledTemporaryFile(BATCH_BYTES))
        try:
            file = sys.stdin.buffer if path == "-" else stack.enter_context(Path(path).open("rb"))
            for number, text in enumerate(read_lines(file, source, PAYLOAD_BYTES_MAX), 1):
                data = None if text is None else text.encode().strip()
                if data is None or len(data) > PAYLOAD_BYTES_MAX:
                    data = b""
                elif not data:
                    continue
                elif (fault := json_error(data)) is not None:
                    advice = "Each line must be one whole JSON value"
                    if not total and data.startswith(b"[") and not data.endswith(b"]"):
                        advice = f"The file seems to be one JSON array; {_SPLIT_ARRAY}"
                    raise UsageError(f"{source}, line {number} {fault[1]}. {advice}. Nothing was submitted.")
                spool.write(b"%d %b\n" % (number, data))
                total += 1
        except InvalidInput as error:
            raise UsageError(f"{error} Nothing was submitted.") from error
        except OSError as error:
            problem = (
                "cannot be read to its end, or copied to a temporary file" if total else "cannot be read"
            )
            raise UsageError(f"{source} {problem}: {error.strerror}. Nothing was submitted.") from error
        yield JsonLines(source, total, spool)
