"""The preview of a run's input, which lists, dialogs and the head of the run's page show."""

from typing import Final

from flowfabric.core.filters import text_prefix
from flowfabric.core.payloads.celery_messages import PREVIEW_BODY_BYTES_MAX, task_call

PREVIEW_BYTES: Final = 512


def input_preview(data: bytes) -> str:
    """Return the beginning of an input as text. For a Celery task, that is of its arguments."""
    call = task_call(data, PREVIEW_BODY_BYTES_MAX)
    return text_prefix(data if call is None else call.summary().encode(), PREVIEW_BYTES)
