"""Finding the place in a handler from which a call comes."""

import functools
import inspect
import sys
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Final

from flowfabric.reruns.branches import Branch
from flowfabric.task.journal.gate_log import GateLog
from flowfabric.task.matching.fingerprints import digest_of

_BELOW_HANDLER: Final = ("asyncio.", "flowfabric.worker.", "flowfabric.reruns.")
_NOT_HANDLER: Final = sys.stdlib_module_names | {"flowfabric"}


def calling_frames(branch: Branch) -> Iterator[tuple[str, FrameType]]:
    """Yield a branch's frames with the names of their modules, from the event loop or from its thread."""
    thread = branch.caller if isinstance(branch.caller, int) else branch.calling_thread
    frame = inspect.currentframe() if thread is None else sys._current_frames().get(thread)  # noqa: SLF001
    while frame is not None:
        module, outer = str(frame.f_globals.get("__name__")), frame.f_back
        if thread is None and module.startswith(_BELOW_HANDLER):
            break
        yield module, frame
        frame = outer


def reacting_path(branch: Branch, log: GateLog | None) -> str:
    """Return the path of the innermost branch around a call that was started before any failure."""
    gate, failed_at = (None, None) if log is None else (log.gate, log.failed_at)
    while branch.begun_by is not None and (
        branch.exception is not None
        or (branch.gate is gate and failed_at is not None and failed_at < branch.begun_at)
    ):
        branch = branch.begun_by
    return branch.path


def site_of(branch: Branch) -> tuple[int, int]:
    """Return a digest of the lines that lead to a call, and one of their functions' code.

    The standard library's lines do not count, because ``contextlib`` has another one for an exception.
    """
    frames = [
        frame for module, frame in calling_frames(branch) if module.partition(".")[0] not in _NOT_HANDLER
    ]
    lines = [(frame.f_code.co_qualname, frame.f_lineno) for frame in frames]
    return digest_of("site", lines), digest_of("code", [_code_digest(frame.f_code) for frame in frames])


@functools.lru_cache(1_024)
def _code_digest(code: CodeType) -> int:
    constants = [one for one in code.co_consts if type(one) in (str, int, float, bool)]
    return digest_of("code", [code.co_code, code.co_names, constants])
