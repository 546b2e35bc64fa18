"""A backend for Django's Tasks framework. Each task becomes a handler named by its import path.

Workers run only tasks that their own code has declared. A name read from the store is never imported.
"""

import json
import logging
import sys
import threading
import traceback
from contextvars import copy_context
from dataclasses import fields, replace
from datetime import datetime
from functools import partial
from typing import Any, Final, TypedDict

import django
import msgspec
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.utils import timezone
from django.utils.module_loading import autodiscover_modules, import_string

from flowfabric import errors
from flowfabric.client.runs import ENDED, decoded_result
from flowfabric.client.submissions import SubmitOptions, require_options
from flowfabric.codec import JSON, decode_value, encode_value, require_size
from flowfabric.contracts.check import check
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.history import ListAttemptsArgs
from flowfabric.contracts.limits import PAGE_ROWS_MAX, RESULT_BYTES_MAX
from flowfabric.contracts.reads import ReadExecutionContextArgs, ReadExecutionInfoArgs
from flowfabric.contracts.states import PublicState
from flowfabric.core.instants import moment_of
from flowfabric.engine.ids import new_execution_id
from flowfabric.engine.outages import reading_values
from flowfabric.integrations.access import access_to
from flowfabric.reruns.calls import engine_code
from flowfabric.sync import FlowFabric
from flowfabric.task import SyncTask
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

if django.VERSION >= (6, 0):
    from django.tasks import base, exceptions, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.utils.json import normalize_json
else:
    from django_tasks import base, exceptions, signals, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.utils import normalize_json


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The backend's ``OPTIONS`` in ``settings.TASKS``."""

    url: str | None = None
    app: str | None = None
    database: str | None = None
    retries: int | None = None
    strict: bool | None = None
    ignore_warnings: tuple[str, ...] = ()


class TaskArguments(TypedDict):
    """The arguments of a Django task, which are stored as the input of its execution."""

    args: list[Any]
    kwargs: dict[str, Any]


# Django creates a backend object per thread. These globals are shared, so a process opens each store once.
_apps: Final[dict[tuple[str, Options], FlowFabric]] = {}
_tasks: Final[dict[str, base.Task]] = {}
_lock: Final = threading.RLock()

log = logging.getLogger("flowfabric")

_unjournalled: Final = engine_code()
"""A decorator that turns off journalling for the calls that a function makes.

Django tasks have no steps, so a retry must repeat all of a task's calls. A wait inside a task must not cause
a re-run, because that would repeat the calls too.
"""


class FlowFabricBackend(BaseTaskBackend):
    """A task backend that runs Django tasks. ``docs/django.md`` lists its ``OPTIONS``.

    Attributes:
        ff: the ``flowfabric.sync.FlowFabric`` on which the tasks are registered as handlers.
    """

    supports_async_task = supports_defer = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        try:
            self._options = options = msgspec.convert(self.options, Options)
        except msgspec.ValidationError as error:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {error}") from None
        app = (
            import_string(options.app)
            if options.app
            else _apps.get((alias, options)) or FlowFabric(options.url)
        )
        if not isinstance(app, FlowFabric) or (options.app and options.url):
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]['OPTIONS'] must set either 'url' or 'app', not both, "
                "and 'app' must be the import path of a flowfabric.sync.FlowFabric instance."
            )
        self.ff = _apps.setdefault((alias, options), app)
        self._access = access_to(self.ff)
        self._access.configure(strict=options.strict, ignore_warnings=options.ignore_warnings)
        self._access.open_on_first_use()

    @property
    def database(self) -> str | None:
        """The alias of the database that holds the store, or None. A simulation has a store of its own."""
        return None if self._access.is_simulated else self._options.database

    def started(self) -> FlowFabric:
        """Return the FlowFabric app, opening its store on first use.

        The store is not opened earlier, because a web server may not have forked its processes yet.
        """
        self._access.open()
        return self.ff

    def stop(self) -> None:
        """Close the store. Web processes need not call this, because enqueued tasks are already committed."""
        self._access.close()

    def validate_task(self, task: base.Task) -> None:
        """Validate a task and register its handler. Django calls this when the task is declared."""
        super().validate_task(task)
        self._register(task)

    def _register(self, task: base.Task) -> None:
        # A task of another backend can come here only in one of this backend's queues.
        lane = task.queue_name if not self.queues or task.queue_name in self.queues else min(self.queues)
        with _lock:
            _tasks.setdefault(task.module_path, task)
            if task.module_path not in self.ff.handlers:
                retries = self._options.retries
                self.ff.handler(name=task.module_path, lane=lane, retries=retries)(self._run)

    def enqueue(self, task: base.Task, args: Any, kwargs: dict[str, Any]) -> base.TaskResult:
        """Submit a task. Inside ``transaction.atomic``, it is submitted only if the transaction commits."""
        self.validate_task(task)
        if not self.queues:
            self._warn_if_undeclared(task.queue_name)
        now = timezone.now()
        result = base.TaskResult(
            task=task,
            id=new_execution_id(),
            status=base.TaskResultStatus.READY,
            enqueued_at=now,
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        # As on Django's other backends, an enum member arrives as its value and a key as a string.
        given = TaskArguments(args=result.args, kwargs=result.kwargs)
        call: TaskArguments = decode_value(*encode_value(given, TaskArguments, labels_values=False))
        options = SubmitOptions(
            execution_id=result.id,
            lane=task.queue_name,
            priority=int(task.priority) - base.TASK_MIN_PRIORITY,
            delay=task.run_after and max(0, task.run_after.timestamp() - now.timestamp()),
        )
        ff, database = self.started(), self.database
        if database is None:
            # The carried variables may change before the commit, so their values are checked and kept now.
            options["tags"] = self._access.carried.tags({})
            _require_submittable(ff, task.module_path, call, options)
            submit = _unjournalled(lambda: ff.submit(task.module_path, call, **options))
            transaction.on_commit(partial(copy_context().run, submit))
        else:
            with transaction.atomic(using=database):
                ff.within(connections[database].connection).submit(task.module_path, call, **options)
        transaction.on_commit(lambda: signals.task_enqueued.send(type(self), task_result=result), database)
        return result

    def _warn_if_undeclared(self, queue: str) -> None:
        """Warn once of a queue that workers do not know. It is allowed, since a worker may be told of it."""
        with _lock:
            lanes = (
                _tasks[kind].queue_name if kind in _tasks else handler.lane
                for kind, handler in self.ff.handlers.items()
            )
            if queue in lanes:
                return
        with self._access.warnings.applied():
            warn(
                log,
                Code.QUEUE_UNDECLARED,
                f"no imported task declares the queue {queue!r}, so its tasks may wait until a worker is "
                "started with that queue",
                f"List your queues in TASKS[{self.alias!r}]['QUEUES'] to have all of them served",
            )

    @_unjournalled
    def get_result(self, result_id: str) -> base.TaskResult:
        """Return a task's state, errors and return value.

        The result is available until the task's run is deleted by retention.
        """
        ff = self.started()
        try:
            with reading_values():
                view = ff.run(result_id).view()
                info = ff.engine.execute(ReadExecutionInfoArgs(execution_id=result_id))
                payload = ff.engine.execute(ReadExecutionContextArgs(execution_id=result_id)).input_payload
            attempts = ff.engine.execute(
                ListAttemptsArgs(execution_id=result_id, limit=PAGE_ROWS_MAX, with_tracebacks=True)
            ).attempts
        except errors.ExecutionNotFound, errors.InvalidInput:
            raise exceptions.TaskResultDoesNotExist(result_id) from None
        if view.execution_kind not in _tasks:
            autodiscover_modules("tasks")
        if info is None or view.execution_kind not in _tasks:
            raise exceptions.TaskResultDoesNotExist(result_id)

        statuses = dict.fromkeys(ENDED, "FAILED") | {
            PublicState.COMPLETED: "SUCCESSFUL",
            PublicState.ACTIVE: "RUNNING",
        }
        # An operator may have set a priority outside Django's range.
        priority = max(
            base.TASK_MIN_PRIORITY, min(info.priority + base.TASK_MIN_PRIORITY, base.TASK_MAX_PRIORITY)
        )
        result = base.TaskResult(
            task=_as_accepted(
                _tasks[view.execution_kind], backend=self.alias, queue_name=info.lane_id, priority=priority
            ),
            id=result_id,
            status=base.TaskResultStatus[statuses.get(view.public_state, "READY")],
            enqueued_at=_datetime(info.created_at),
            started_at=_datetime(attempts[0].started_at if attempts else None),
            last_attempted_at=_datetime(attempts[-1].started_at if attempts else None),
            finished_at=_datetime(view.completed_at),
            **decode_value(payload, JSON, TaskArguments),
            backend=self.alias,
            errors=[
                _error(attempt.failure_reason, attempt.failure_traceback)
                for attempt in attempts
                if attempt.failure_traceback
            ],
            worker_ids=[attempt.worker_instance_id for attempt in attempts],
        )
        return _with_value(result, decoded_result(view, Any))

    @_unjournalled
    def _run(self, task: SyncTask, call: TaskArguments) -> Any:
        """Run a Django task, and send its signals."""
        result = self.get_result(task.execution_id)
        context = [base.TaskContext(task_result=result)] if result.task.takes_context else []

        def finished(status: str, value: Any = None) -> None:
            ended = replace(result, status=base.TaskResultStatus[status], finished_at=timezone.now())
            signals.task_finished.send_robust(type(self), task_result=_with_value(ended, value))

        try:
            signals.task_started.send(type(self), task_result=result)
            value = _storable(self.ff, result.task.call(*context, *call["args"], **call["kwargs"]))
        # SystemExit is caught too, because management commands call `sys.exit`.
        except (Exception, SystemExit) as error:
            result.errors.append(_error(traceback.format_exception_only(error)[0], traceback.format_exc()))
            finished("FAILED")
            raise
        else:
            finished("SUCCESSFUL", value)
            return value


def register_tasks() -> None:
    """Register every imported task on every FlowFabric backend, since ``using`` may send it to any."""
    modules = [sys.modules.get(f"{app.name}.tasks") for app in apps.get_app_configs()]
    # The tasks of other classes of backends are not in `_tasks`. `isinstance` would evaluate lazy objects.
    found = [
        one
        for module in modules
        if module
        for one in vars(module).values()
        if issubclass(type(one), base.Task)
    ]
    for task in [*_tasks.values(), *found]:
        for backend in task_backends.all():
            if isinstance(backend, FlowFabricBackend):
                backend._register(task)  # noqa: SLF001


def backend_of(alias: str) -> FlowFabricBackend:
    """Return the backend with this alias in ``TASKS``.

    Raises:
        ImproperlyConfigured: there is no such backend, or it is of another class.
    """
    backend = task_backends[alias] if alias in task_backends.settings else None
    if not isinstance(backend, FlowFabricBackend):
        raise ImproperlyConfigured(
            f"TASKS[{alias!r}] is not a FlowFabricBackend. Set its BACKEND to "
            "'flowfabric.integrations.django.FlowFabricBackend', or choose another backend."
        )
    return backend


def check_as_stored(ff: FlowFabric, command: CreateExecutionArgs) -> None:
    """Check a submission against the store's limits, which apply to its input after the app's codecs."""
    if (codecs := access_to(ff).codecs) is not None:
        command = access_to(ff).call(partial(codecs.encode_command, command))
    check(command)


def _require_submittable(ff: FlowFabric, kind: str, call: TaskArguments, options: SubmitOptions) -> None:
    """Validate a submission early, while the surrounding transaction can still be rolled back."""
    require_options(options)
    payload, encoding = encode_value(call, TaskArguments)
    check_as_stored(
        ff,
        CreateExecutionArgs(
            execution_id=options["execution_id"] or "",
            namespace=ff.namespace,
            lane_id=options["lane"] or "default",
            execution_kind=kind,
            input_payload=payload,
            payload_encoding=encoding,
            priority=options["priority"] or 0,
            creator_identity="",
            tags=options["tags"] or {},
        ),
    )


def _storable(ff: FlowFabric, value: Any) -> Any:
    """Return a task's result as it will be stored, or raise before ``task_finished`` reports a success."""
    value = json.loads(json.dumps(normalize_json(value)))  # Keys become strings, as in a JSONField.
    data, encoding = encode_value(value)
    codecs = access_to(ff).codecs
    if codecs is None or codecs.offload is None:
        if codecs is not None and len(data) > RESULT_BYTES_MAX // 2:
            # Near the limit, it matters whether the codecs shrink the result or add to it.
            data, _ = access_to(ff).call(partial(codecs.encode, data, encoding))
        require_size(data, RESULT_BYTES_MAX, "the result")
    return value


def _as_accepted(task: base.Task, **changes: object) -> base.Task:
    """Copy a task with changes. ``using`` would validate it as new work, and refuse a retired queue."""
    accepted = object.__new__(type(task))
    for field in fields(task):
        object.__setattr__(accepted, field.name, changes.get(field.name, getattr(task, field.name)))
    return accepted


def _with_value(result: base.TaskResult, value: Any) -> base.TaskResult:
    # Django has no public way for a backend to set the return value.
    object.__setattr__(result, "_return_value", value)
    return result


def _error(reason: str, trace: str) -> base.TaskError:
    """Build a ``TaskError`` from a failure reason, which starts with the exception's class name."""
    name = reason.split(maxsplit=1)[0].removesuffix(":")
    return base.TaskError(exception_class_path=name if "." in name else f"builtins.{name}", traceback=trace)


def _datetime(instant_ms: int | None) -> datetime | None:
    """Convert milliseconds to a datetime, which is timezone-aware if ``USE_TZ`` is set."""
    return None if instant_ms is None else moment_of(instant_ms / 1_000, timezone.now().tzinfo)
