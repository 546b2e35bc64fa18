"""Every use of Celery's internals. A test fails if they change, and the extra allows only tested versions."""

# ruff: noqa: SLF001 - these names are private

import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from celery import _state, signals, states
from kombu.utils.imports import symbol_by_name
lazy from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
lazy from billiard.process import current_process
lazy from celery.app import trace as tracing
lazy from celery.app.defaults import DEFAULTS
lazy from celery.backends.base import DisabledBackend
lazy from celery.beat import Scheduler
lazy from celery.utils import sysinfo
lazy from kombu.utils.url import parse_url

lazy from flowfabric.integrations.celery.messages import Message

PROTOCOL: Final = 2
DEFAULT_STRATEGY: Final = "celery.worker.strategy:default"
DEFAULT_REQUEST: Final = "celery.worker.request:Request"
SENDS_CHORD_BODY: Final = ("on_chord_part_return", "unlock_chord")
"""The functions that send a chord's body, and store its failure instead of raising if they cannot."""
CHORD_UNLOCK: Final = "celery.chord_unlock"
"""The task that polls a chord's members by retrying, on a result backend without counters."""
FAILS_CHORD_BODY: Final = ("chord_error_from_stack",)

# Sending

_strategy_log: Final = logging.getLogger("celery.worker.strategy")


def replace_producer(app: Any, is_moved: Callable[[str], bool], publish: Callable[..., None]) -> None:
    """Let Celery's sender give the moved tasks' messages to ``publish``, unless that has been done."""
    original = app.amqp.send_task_message
    if hasattr(original, "is_replaced"):
        return

    def send(producer: Any, name: str, message: Any, **options: Any) -> Any:
        if not is_moved(name):
            return original(producer, name, message, **options)
        # Celery's own repeats would reconnect the producer.
        retry = app.conf.task_publish_retry if options.get("retry") is None else options["retry"]
        ours = SimpleNamespace(publish=lambda body, **given: publish(body, **given | {"retry": retry}))
        return original(ours, name, message._replace(sent_event=None), **options | {"retry": False})

    vars(send)["is_replaced"] = True
    app.amqp.send_task_message = send


def is_inside(functions: tuple[str, ...]) -> bool:
    """Return whether the current code has been called by a function with one of these names."""
    return any(frame.f_code.co_name in functions for frame, _ in traceback.walk_stack(sys._getframe()))


def keep_beat_from_broker(app: Any) -> None:
    """Let ``celery beat`` send the app's messages without the connection that it would open first."""

    def drop_producer(sender: Any, **_: Any) -> None:
        if sender.app is app:
            sender.scheduler.producer = None

    signals.beat_init.connect(drop_producer, weak=False)


def broker_address(app: Any) -> tuple[str, str]:
    """Return the transport and the host of the first broker. The host is empty if the URL names none."""
    given = app.conf.broker_write_url or ""
    url = given.partition(";")[0] if isinstance(given, str) else given[0]
    if "://" not in url:
        return app.conf.broker_transport or "", url
    parts = parse_url(url)
    return parts["transport"], parts["hostname"] or ""


def is_celerys_worker(sender: object) -> bool:
    """Return whether the sender of a worker's signal is Celery's worker or its consumer."""
    return any(kind.__module__.startswith("celery.worker.") for kind in type(sender).__mro__)


def has_receivers(signal: str) -> bool:
    """Return whether the application listens to a signal."""
    receivers = (receiver for _, receiver in getattr(signals, signal).receivers)
    return any(getattr(receiver, "__module__", "") != __name__ for receiver in receivers)


def name_main_tasks_alike(app: Any) -> None:
    """Give the tasks of a script the same names in a spawned process, which imports it under another name."""
    original = app.gen_task_name
    app.gen_task_name = lambda name, module: (
        f"{app.main or '__main__'}.{name}" if module == "__mp_main__" else original(name, module)
    )


def hide_missing_host() -> None:
    """Drop kombu's warning that it reverts to localhost. Celery prepares a connection that nothing opens."""
    logging.getLogger("kombu.connection").addFilter(_is_not_about_host)


def _is_not_about_host(record: logging.LogRecord) -> bool:
    return not str(record.msg).startswith("No hostname was supplied")


def has_rpc_backend(app: Any) -> bool:
    """Return whether an app sends its results through the broker."""
    backend, rpc = app.backend, sys.modules.get("celery.backends.rpc")
    return rpc is not None and isinstance(backend, rpc.RPCBackend)


def stored_state(backend: Any, task_id: str) -> str:
    """Return a task's state, which is ``PENDING`` without a result backend."""
    state: str = (
        states.PENDING
        if isinstance(backend, DisabledBackend)
        else backend.get_task_meta(task_id, cache=False)["status"]
    )
    return state


def mark_unstarted_as_revoked(app: Any, task_id: str) -> None:
    """Store ``REVOKED`` for a task that has not ended, as a Celery worker does when it hears of that."""
    if stored_state(app.backend, task_id) in (states.PENDING, states.RETRY):
        app.backend.mark_as_revoked(task_id, reason="revoked", store_result=True)


# Starting


def load_tasks(app: Any, hostname: str) -> None:
    """Set Django up, import the tasks, and make the app that of every thread."""
    app.loader.init_worker()
    tracing.setup_worker_optimizations(app, hostname)
    _state._set_task_join_will_block(_join_will_block)


def import_for_tasks(app: Any) -> None:
    """Import the result backend, the broker's transport and Celery's events, before the pool is forked."""
    import_module("celery.events")
    _ = app.backend, app.connection_for_write().get_transport_cls()


def publish_index(index: int | None) -> None:
    """Give this pool process the index that ``current_process_index`` returns."""
    current_process().index = index


def task_names(app: Any) -> set[str]:
    """Import the tasks without starting a worker, and return their names."""
    app.loader.import_default_modules()
    return set(app.tasks)


def changed_settings(app: Any, prefixes: tuple[str, ...]) -> set[str]:
    """Return the names with these prefixes of the settings that do not have Celery's default."""
    own = {name: default for name, default in DEFAULTS.items() if name.startswith(prefixes)}
    return {name for name, default in own.items() if (app.conf[name] or None) != (default or None)}


def auto_concurrency(*, is_prefork: bool) -> int:
    """Return the size of a pool with ``worker_concurrency="auto"``, or 0 if this Celery lacks that value."""
    budget = getattr(sysinfo, "cpu_budget", None)
    return 0 if budget is None else int(budget(use_cgroup_quota=is_prefork).count)


def consumed_queues(app: Any) -> tuple[str, ...]:
    """Return the queues of a Celery worker without ``-Q``. Routing may add to them, so call this first."""
    return tuple(app.amqp.queues.consume_from)


def routed_queue(app: Any, name: str, options: dict[str, Any] | None = None) -> str | None:
    """Return the queue of a task that is called without arguments, or None if its router needs them."""
    task = app.tasks.get(name)
    own = (
        {}
        if task is None
        else {key: value for key, value in task._get_exec_options().items() if value is not None}
    )
    try:
        return str(app.amqp.router.route(own | (options or {}), name, (), {}, task)["queue"].name)
    except Exception:  # noqa: BLE001 - a router is the application's code
        return None


def beat_entries(app: Any) -> tuple[dict[str, Any], Callable[[Any], object]]:
    """Return the entries of ``celery beat`` by name, and the function that sends an entry's message."""
    scheduler = Scheduler(app, lazy=True)
    if not isinstance(app.backend, DisabledBackend):
        scheduler.install_default_entries(app.conf.beat_schedule)
    scheduler.update_from_dict(app.conf.beat_schedule)

    class Sender(Scheduler):  # type: ignore[misc]
        """Monitors wrap ``apply_entry``, which only logs the error of ``apply_async``."""

        error: Exception | None = None

        def apply_async(self, *args: Any, **options: Any) -> Any:
            try:
                return super().apply_async(*args, **options)
            except Exception as error:  # noqa: BLE001 - `send` raises it
                self.error = error

    def send(entry: Any) -> None:
        (sender := Sender(app, lazy=True)).apply_entry(entry)
        if sender.error is not None:
            raise sender.error

    return dict(scheduler.schedule), send


class _JoinWillBlock(threading.local):
    """Celery's flag that refuses ``get`` inside a task, for one thread instead of the whole process."""

    value = False

    def __bool__(self) -> bool:
        return self.value


_join_will_block: Final = _JoinWillBlock()


@contextmanager
def as_worker(app: Any) -> Iterator[None]:
    """Make this thread one of a Celery worker during the block, and leave the other threads as they are."""
    app.set_current()
    before, _join_will_block.value = _join_will_block.value, True
    try:
        yield
    finally:
        _join_will_block.value = before


# Executing


class Traced(NamedTuple):
    """The tracer's result. The value of a failure is its ``ExceptionInfo``.

    Attributes:
        is_expected: whether the task has failed with an error that it lists in ``throws``.
    """

    has_failed: int
    value: Any
    runtime_s: float | None
    is_expected: bool = False


def trace(app: Any, name: str, context: dict[str, Any], hostname: str) -> Traced:
    """Execute a task with Celery's tracer, which also stores its result and continues its canvas."""
    task, arguments = app.tasks[name], (context["id"], context["args"], context["kwargs"], context)
    value, info, runtime_s, text = tracing.trace_task(task, *arguments, app=app, hostname=hostname)
    if not info:
        return Traced(0, text, runtime_s)
    throws = tuple(task.throws) if isinstance(task.throws, (list, set)) else task.throws or ()
    return Traced(1, value, runtime_s, isinstance(info.retval, throws))


def info_of(error: BaseException) -> Any:
    """Return the ``ExceptionInfo`` of an exception."""
    try:
        raise error  # noqa: TRY301 - the class needs a traceback
    except BaseException:  # noqa: BLE001
        return ExceptionInfo()


def error_of(info: Any) -> tuple[BaseException, str]:
    """Return the exception and the formatted traceback of an ``ExceptionInfo``."""
    error = info.exception
    return error.exc if isinstance(error, ExceptionWithTraceback) else error, info.traceback


def is_plain(app: Any, message: Message) -> bool:
    """Return whether receiving a message calls no request class, receiver, decoder or log handler."""
    task = app.tasks.get(message.headers["task"])
    is_celerys = task is not None and task.Request == DEFAULT_REQUEST and not signals.task_received.receivers
    return is_celerys and message.is_plain_json and not _strategy_log.isEnabledFor(logging.INFO)


class Delivery:
    """A message in a worker, as the task's own ``Request`` class sees it.

    The request decides what each end means: what to store, which signals to send, and whether to requeue.

    Attributes:
        is_requeued: whether the request has asked for the message to be delivered again.
    """

    def __init__(self, app: Any, message: Message, hostname: str, *, is_redelivered: bool = False) -> None:
        headers = message.decoded_headers()
        self.task, self.is_requeued = app.tasks[headers["task"]], False
        self._payload = message.payload(app.conf.accept_content)
        received = SimpleNamespace(
            headers=headers,
            body=message.data(),
            payload=self._payload,
            content_type=message.content_type,
            content_encoding=message.content_encoding,
            properties=dict(message.properties),
            delivery_info={
                "exchange": message.exchange,
                "routing_key": message.routing_key,
                "redelivered": is_redelivered,
            },
        )
        self.request = symbol_by_name(self.task.Request)(
            received, app=app, task=self.task, hostname=hostname, on_reject=self._on_reject
        )

    def _on_reject(self, _logger: object, _errors: object, requeue: bool) -> None:  # noqa: FBT001 - Celery's call
        self.is_requeued = requeue

    @property
    def has_plain_request(self) -> bool:
        """Whether the request is of Celery's own class."""
        return type(self.request).__module__ == "celery.worker.request"

    @property
    def time_limits(self) -> tuple[float | None, float | None]:
        """The hard and the soft limit, in seconds."""
        hard, soft = self.request.time_limits
        return hard or self.task.time_limit, soft or self.task.soft_time_limit

    @property
    def context(self) -> dict[str, Any]:
        """The attributes of ``self.request`` in the task."""
        return {**self.request.request_dict, "is_eager": False, **(self._payload[2] or {})}

    def receive(self, consumer: object) -> bool:
        """Announce the message, and return whether it may start, because it has not expired."""
        request = self.request
        data = {
            "id": request.id,
            "name": request.name,
            "args": request.argsrepr,
            "kwargs": request.kwargsrepr,
            "eta": request.eta,
        }
        _strategy_log.info(tracing.LOG_RECEIVED, data, extra={"data": data})
        if request.expires and datetime.now(UTC) > request.expires:
            return False
        signals.task_received.send(sender=consumer, request=request)
        return True

    def accept(self, pid: int | None) -> None:
        """Note the task's start, which acknowledges it unless it has ``acks_late``."""
        self.request.on_accepted(pid, time.monotonic())

    def finish(self, traced: Traced) -> None:
        """Note that the tracer has returned."""
        self.request.on_success((traced.has_failed, traced.value, traced.runtime_s))

    def fail(self, error: BaseException) -> None:
        """Report an end that the tracer has not seen. Otherwise ``get`` and chords would wait for ever."""
        self.request.on_failure(info_of(error))

    def time_out(self, limit_s: float, *, is_soft: bool) -> None:
        """Note that a time limit has passed."""
        self.request.on_timeout(is_soft, limit_s)

    def announce_revoked(self, reason: str, *, signal: int | None, is_expired: bool) -> None:
        """Report a revocation to the result backend, the task's chord and the signal's receivers."""
        self.request._announce_revoked(reason, signal is not None, signal, is_expired)
