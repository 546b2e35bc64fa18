"""Real runs as tests."""

import asyncio
import os
import threading
from pathlib import Path
from typing import Final

from flowfabric import sync
from flowfabric.app import FlowFabric
from flowfabric.worker.debugging.following import following, latest_attempt
from flowfabric.worker.debugging.recordings import RecordingError, load_recording, seed_advice
from flowfabric.worker.runs.dry_run import PATIENCE_S, POLL_S
from flowfabric.worker.runs.failures import describe

_checking: Final = threading.Lock()
"""Held while a recording stands in for an app's engine. The callers may be on several event loops."""


async def check_recording(ff: FlowFabric | sync.FlowFabric, path: str | os.PathLike[str]) -> None:
    """Check that an app's code fits a run that ``flowfabric debug --save`` has recorded.

    No step starts and no store is opened, but code between steps runs, with the handler's dependencies.
    The app cannot be used for anything else until this returns, so concurrent checks take turns.

    Raises:
        AssertionError: the code does not fit the run, or the recording cannot be checked.
    """
    app = sync.async_app_of(ff) if isinstance(ff, sync.FlowFabric) else ff
    while not _checking.acquire(blocking=False):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    try:
        await _check(app, path)
    finally:
        _checking.release()


async def _check(app: FlowFabric, path: str | os.PathLike[str]) -> None:
    try:
        attempt = await latest_attempt(load_recording(Path(path)), app._codecs)  # noqa: SLF001
    except RecordingError as error:
        raise AssertionError(str(error)) from None
    advice = f"\n{text}" if (text := seed_advice(attempt.recording)) else ""
    async with following(app, attempt, patience_s=PATIENCE_S) as stop:
        if stop.finding is not None:
            verdict = "does not fit the code" if stop.finding.held_back else "cannot be checked"
            reason = stop.finding.reason + (advice if stop.finding.held_back else "")
            raise AssertionError(f"{path} {verdict}: {reason}") from stop.error
        if stop.error is not None and stop.is_new_error:
            raise AssertionError(
                f"{path} cannot be checked: unlike in the run, the handler raises {describe(stop.error)}"
                + advice
            ) from stop.error
