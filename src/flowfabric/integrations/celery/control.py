"""Remote control without a broker: ``revoke`` stores its request, and the other commands are refused.

A revocation is a cancelled run whose idempotency key names the task's id. It is stored first, and then the
runs that no worker has claimed are cancelled. Only ``terminate`` can stop a running task.

A worker looks for a revocation before each start, except right after the first claim of a run whose id is
new. Such a run is older than any revocation of it, which would therefore have cancelled it.
"""

import asyncio
import hashlib
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured
from kombu.utils.imports import symbol_by_name
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.runs import Run
from flowfabric.client.submissions import Submissions
from flowfabric.contracts import CancelExecutionArgs, FindRunArgs
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.core.payloads.celery_messages import ID_TAG
from flowfabric.integrations.celery import internals
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.integrations.celery.messages import report_kind
from flowfabric.integrations.celery.store_calls import call_store, calling_run
from flowfabric.task.leases.lease import FRESH_S
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric")

REVOKED: Final = "revoked"
TERMINATED: Final = "terminated"
EXPIRED: Final = "expired"
"""These three are Celery's reasons for a revocation, and those of the run's cancellation."""
REQUEST_KIND: Final = "celery.revoke"
IDS_AT_ONCE: Final = 50
_SOURCE: Final = "revoke"
"""The source of a revocation's cancellations. Unlike an operator's, they are refused for a claimed run."""
_KILLING_SIGNALS: Final = (None, "TERM", "KILL", "SIGTERM", "SIGKILL", 9, 15)
_deferred: Final[ContextVar[set[str] | None]] = ContextVar("flowfabric_celery_revoked", default=None)


def request_of(namespace: str, task_id: str, reason: str) -> FindRunArgs:
    """Return the query for a request, which raises ``ExecutionNotFound`` if there is none."""
    if len(task_id) > NAME_CHARS_MAX // 2 or not task_id.isprintable():
        task_id = hashlib.sha256(task_id.encode(errors="backslashreplace")).hexdigest()
    return FindRunArgs(namespace=namespace, idempotency_key=f"celery/{reason}/{task_id}")


def install_control(attachment: Attachment) -> None:
    """Replace the app's ``control``, and keep ``send_event`` from the broker."""
    app, has_broker = attachment.celery, attachment.options.only is not None

    class Control(symbol_by_name(app.control_cls)):  # type: ignore[misc]
        def revoke(
            self,
            task_id: Any,
            destination: Any = None,
            terminate: bool = False,  # noqa: FBT001, FBT002 - inherited
            signal: Any = "SIGTERM",
            **options: Any,
        ) -> Any:
            if terminate and signal not in _KILLING_SIGNALS:
                problem = f"revoke(terminate=True) kills the task's process, instead of sending it {signal}"
                warn(log, Code.SETTING_IGNORED, problem, "Remove signal=, or use soft_time_limit")
            ids = task_id if isinstance(task_id, (list, tuple, set, frozenset)) else [task_id]
            _revoke(attachment, [str(one) for one in ids], terminate=terminate)
            return super().revoke(task_id, destination, terminate, signal, **options) if has_broker else None

        def broadcast(self, command: str, *args: Any, **options: Any) -> Any:
            # A Celery worker that works off its queue greets the others at its start.
            if command != "hello" and not (has_broker and command == "revoke"):
                _report(f"remote control and inspect ({command})")
            return super().broadcast(command, *args, **options)

        def purge(self, *args: Any, **options: Any) -> Any:
            _report("purge")
            return super().purge(*args, **options)

        discard_all = purge

    def _report(feature: str) -> None:
        remedy = "Use `flowfabric list`, `workers` and `cancel`, or the page"
        if not has_broker:
            raise ImproperlyConfigured(
                f"Celery's {feature} needs a broker, which FlowFabric replaces. {remedy}."
            )
        warn(log, Code.SETTING_IGNORED, f"Celery's {feature} does not reach the moved tasks", remedy)

    @contextmanager
    def without_events(*_: Any, **__: Any) -> Iterator[SimpleNamespace]:
        warn(log, Code.SETTING_IGNORED, "send_event is ignored, because events need a broker", "Log instead")
        yield SimpleNamespace(send=lambda *_, **__: None)

    app.control_cls = Control
    vars(app).pop("control", None)
    if not has_broker:
        app.events.default_dispatcher = without_events


def _revoke(attachment: Attachment, task_ids: list[str], *, terminate: bool) -> None:
    app, idle, submitter_id = attachment.access.app, set[str](), calling_run()

    async def revoke_one(engine: AnyEngine, task_id: str) -> None:
        for reason in (REVOKED, TERMINATED) if terminate else (REVOKED,):
            key = request_of(app.namespace, task_id, reason).idempotency_key
            [command] = await Submissions({}, app.namespace).creations(
                engine, REQUEST_KIND, [task_id], {"lane": REQUEST_KIND, "idempotency_key": key}
            )
            # Anyone may repeat the request, so it does not take the calling run's tenant.
            created = await engine.execute(replace(command, submitted_by=submitter_id, tags={}))
            await engine.execute(CancelExecutionArgs(execution_id=created.execution_id, reason=reason))
        runs = app.runs(tags={ID_TAG: task_id}, state="open")
        if all([await _cancel_unclaimed(engine, run) async for run in runs]):
            idle.add(task_id)

    async def revoke_all(engine: AnyEngine) -> None:
        for first in range(0, len(task_ids), IDS_AT_ONCE):
            await asyncio.gather(*(revoke_one(engine, one) for one in task_ids[first : first + IDS_AT_ONCE]))
        if not idle.issuperset(task_ids):
            await asyncio.sleep(FRESH_S)  # A prefetched task that starts later looks for its revocation.

    call_store(attachment.access, revoke_all)
    # Celery 5.6 revokes the body of a failed chord first, and expects to store its failure sooner.
    if (deferred := _deferred.get()) is not None and internals.is_inside(internals.FAILS_CHORD_BODY):
        deferred |= idle
        return
    for task_id in idle:
        internals.mark_unstarted_as_revoked(attachment.celery, task_id)


async def _cancel_unclaimed(engine: AnyEngine, run: Run[Any]) -> bool:
    """Cancel a task's run, or return False if a worker has claimed it. A report of its end is left alone."""
    try:
        view = await run.view()
        if not view.execution_kind.startswith(report_kind("")):
            await engine.execute(
                CancelExecutionArgs(execution_id=view.execution_id, reason=REVOKED, source=_SOURCE)
            )
    except errors.FenceRequired:
        return False
    except errors.ExecutionNotActive, errors.ExecutionNotFound:
        pass  # It has ended meanwhile.
    return True


@contextmanager
def running_celery(app: Any) -> Iterator[None]:
    """Run Celery's code as its worker would, and then store the revocations of failed chords' bodies."""
    token = _deferred.set(task_ids := set[str]())
    try:
        with internals.as_worker(app):
            yield
    finally:
        _deferred.reset(token)
    for task_id in task_ids:
        internals.mark_unstarted_as_revoked(app, task_id)
