"""The choice between forked and spawned pool processes, and what the forked ones share with the worker."""

from __future__ import annotations

import logging
import sys
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import TYPE_CHECKING

from flowfabric.integrations.celery import internals, settings
from flowfabric.integrations.celery.lifecycle import load_worker
from flowfabric.stores.urls import has_open_file, is_server, store_for
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.integrations.celery.attachment import Attachment

log = logging.getLogger("flowfabric.worker")


@contextmanager
def forking_pool(attachment: Attachment) -> Iterator[None]:
    """Load the tasks. If Celery would fork, fork the block's pool processes from a copy of this process."""
    load_worker(attachment)
    with ExitStack() as stack:
        if sys.platform == "linux" and settings.is_forked(attachment):
            from flowfabric.task.process_template import Template  # noqa: PLC0415 - Windows cannot import it

            _import_for_pool(attachment)
            stack.callback((template := Template()).close)
            # The fork has closed a store that a message had opened, but not one that the program has started.
            if has_open_file():
                stack.close()
                warn(
                    log,
                    Code.SETTING_IGNORED,
                    "pool processes are spawned instead of forked, because a SQLite store is open, which a "
                    "forked process could not use",
                    "Do not start an app while its module is imported",
                )
            else:
                attachment.worker.fork = template.fork
                stack.callback(setattr, attachment.worker, "fork", None)
        yield


def _import_for_pool(attachment: Attachment) -> None:
    """Import what each process would otherwise import for its first task and for its first message."""
    import_module("flowfabric.integrations.celery.service")
    with suppress(Exception):  # Whoever needs the part that fails reports the error.
        if not is_server(url := attachment.access.app.url):
            store_for(url)
        internals.import_for_tasks(attachment.celery)
