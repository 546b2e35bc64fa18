"""Checks that an app's messages go where a worker looks: not into a local file, and not past Celery's."""

import logging
import socket
from pathlib import Path
from typing import Any, Final

from celery import signals

from flowfabric.errors import InvalidInput
from flowfabric.integrations.celery import internals
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.task.process_setup import PoolProcess
from flowfabric.util.addresses import is_loopback
from flowfabric.util.constants import DEFAULT_URL
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric")

_HOSTED_TRANSPORTS: Final = ("sqs", "gcpubsub", "azureservicebus", "azurestoragequeues")
"""The brokers that are on another host if their URLs name none."""


def check_default_file(attachment: Attachment, *, warns: bool) -> None:
    """Name the default file as the tasks' destination.

    Raises:
        InvalidInput: the file does not exist, and the app's broker is on another host.
    """
    path = Path(DEFAULT_URL.removeprefix("sqlite:///")).absolute()
    if not path.exists() and _has_remote_broker(attachment.celery):
        raise InvalidInput(
            "Celery's broker is on another host, but FF_URL is not set, so the tasks would go into a file "
            f"that only this host reads. Set FF_URL to the workers' store, or to {DEFAULT_URL} for that file."
        )
    if warns and PoolProcess.index is None:  # A pool's worker has named it.
        problem = f"Celery's tasks are stored in {path}, which only workers in this folder read"
        warn(log, Code.DEFAULT_STORE_USED, problem, f"Set FF_URL to their store, or to {DEFAULT_URL}")


def _has_remote_broker(app: Any) -> bool:
    transport, host = internals.broker_address(app)
    if not (host := host.lower()):
        return transport.lower() in _HOSTED_TRANSPORTS
    own_names = socket.gethostname().lower(), "0.0.0.0"  # noqa: S104 - nothing is bound
    return not (host in own_names or host.endswith(".localhost") or is_loopback(host))


def warn_celerys_workers(attachment: Attachment) -> None:
    """Let ``celery worker`` and Celery's test worker say that the app sends them nothing."""
    app = attachment.celery

    def check(sender: Any, instance: Any = None, **_: Any) -> None:
        worker = instance or sender
        if getattr(worker, "app", None) is app and internals.is_celerys_worker(worker):
            problem = "this Celery worker gets no new task, because attach sends them all to FlowFabric"
            remedy = "Start `flowfabric worker`, or leave tasks on the broker with attach(..., only=...)"
            with attachment.access.warnings.applied():
                warn(log, Code.SETTING_IGNORED, problem, remedy)

    if attachment.options.only is None:
        # The first comes before a connection to the broker, and the test worker sends only the second.
        signals.celeryd_after_setup.connect(check, weak=False)
        signals.worker_ready.connect(check, weak=False)
