"""The start of the template from which Celery's pool is forked, and the fallback to spawning.

The template is a copy of the worker after its start signals. As under Celery, its processes do not run the
``atexit`` functions that the import has registered. Each flushes Sentry and OpenTelemetry when it ends.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from flowfabric.frameworks.django import close_pools
from flowfabric.integrations.celery import internals, settings
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.integrations.celery.lifecycle import load_worker
from flowfabric.stores.urls import has_open_file, is_server, store_for
from flowfabric.task.process_main import serve_forked
from flowfabric.util import platform
from flowfabric.util.forks import close_in_children
from flowfabric.util.preloading import preload_modules
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
from flowfabric.worker.release import loaded_files

log = logging.getLogger("flowfabric.worker")


@contextmanager
def forking_pool(attachment: Attachment) -> Iterator[None]:
    """Load the tasks. If Celery would fork, fork the block's pool processes from a copy of this process."""
    load_worker(attachment)
    template = None
    if settings.is_forked(attachment):
        _import_for_pool(attachment)
        loaded_files()  # Afterwards, this visit of every module would copy the pages that they share.
        close_pools()  # Celery does so itself only since 5.6.
        template = platform.fork_template(serve_forked, close_in_children)
    # The fork has closed a store that a message had opened, but not one that the program has started.
    if template is not None and has_open_file():
        template.close()
        template = None
        warn(
            log,
            Code.SETTING_IGNORED,
            "pool processes are spawned instead of forked, because a SQLite store is open, which a forked "
            "process could not use",
            "Do not start an app while its module is imported",
        )
    attachment.worker.fork = template and template.fork
    try:
        yield
    finally:
        attachment.worker.fork = None
        if template is not None:
            template.close()


def _import_for_pool(attachment: Attachment) -> None:
    """Import the pool's code, the store's driver and Celery's backend, so that the forks share them."""
    with suppress(Exception):  # Whoever needs the part that fails reports the error.
        if not is_server(url := attachment.access.app.url):
            store_for(url)
        internals.import_for_tasks(attachment.celery)
    preload_modules()
