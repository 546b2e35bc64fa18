"""Sending: Celery routes a message and fires its signals, and its producer submits a run."""

import functools
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum
from typing import Any, Final, NamedTuple

import msgspec
from celery.exceptions import ImproperlyConfigured
from celery.utils.time import maybe_iso8601, maybe_make_aware
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.submissions import with_ascending_ids
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.policy import ExecutionPolicy, FailureHook
from flowfabric.core.payloads.celery_messages import ID_TAG
from flowfabric.engine.operations.registry import unwrap
from flowfabric.integrations.celery import internals
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.integrations.celery.messages import Message, message_of, report_kind
from flowfabric.integrations.celery.store_calls import call_store, calling_run
from flowfabric.task.stored_errors.exceptions import summary
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric")

_URGENT_END: Final = {
    **dict.fromkeys(("redis", "rediss", "sentinel", "valkey", "valkeys"), "low"),
    **dict.fromkeys(("amqp", "amqps", "pyamqp", "librabbitmq"), "high"),
}
_BINDING: Final = InputBinding(positional=("message",))
PAGE_MESSAGES: Final = 500
PAGE_S: Final = 0.5
"""The members of a group are stored once there are so many, or the next one comes so long after the first."""
_SMALL_CHARS: Final = 16_384
_LOWEST_ON_REDIS: Final = 9
_PRODUCER_OPTIONS: Final = ("retry", "declare", "timeout", "confirm_timeout")


@dataclass
class Held:
    """The messages that a running task has sent, and which its worker submits once it has ended.

    Celery sends a retry before it raises, and the way in which the task ends decides whether that message is
    a further attempt of the same run.

    Attributes:
        holds_all: whether all messages are held, because the task's process cannot open the store.
        unsent: why a chord's body could not be sent, or an empty text. Celery catches that error.
    """

    task_id: str
    retries: int
    holds_all: bool = False
    messages: list[Message] = field(default_factory=list)
    unsent: str = ""

    def is_retry(self, message: Message) -> bool:
        """Return whether a message is a retry of the running task."""
        return bool(message.headers["id"] == self.task_id and message.headers["retries"] > self.retries)


held: Final[ContextVar[Held | None]] = ContextVar("flowfabric_celery_held", default=None)
send_once: Final[ContextVar[str | None]] = ContextVar("flowfabric_celery_key", default=None)
"""An idempotency key for the message that is sent in this context."""
_has_new_id: Final[ContextVar[bool | None]] = ContextVar("flowfabric_celery_new_id", default=None)
"""Whether Celery draws the id of the message that is being sent, or None outside ``send_task``."""
_page: Final[ContextVar[_Page | None]] = ContextVar("flowfabric_celery_page", default=None)
_TASK_ID_POSITION: Final = 4


def install_sender(attachment: Attachment) -> None:
    """Let the app's ``send_task``, through which every message passes, submit runs for the moved tasks."""
    app = attachment.celery

    @contextmanager
    def producer_or_acquire(producer: Any = None) -> Iterator[Any]:
        """Gather the members of a group, which Celery sends within one such block."""
        with type(app).producer_or_acquire(app, producer) as acquired:
            if _has_new_id.get() is not None:  # This is the block of one message.
                yield acquired
                return
            if (outer := _page.get()) is not None:
                outer.submit()
            token = _page.set(page := _Page(attachment))
            try:
                yield acquired
            finally:
                _page.reset(token)
                page.is_closed = True  # A copy of the context may outlive the block.
                with _noting_unsent_body("group"):
                    page.submit()

    @functools.wraps(app.send_task)
    def send_task(name: str, *args: Any, **options: Any) -> Any:
        token = _has_new_id.set(len(args) <= _TASK_ID_POSITION and not options.get("task_id"))
        try:
            with _noting_unsent_body(name):
                if attachment.is_moved(name):
                    require_supported(app)
                    publish = functools.partial(_publish, attachment)
                    internals.replace_producer(app, attachment.is_moved, publish)
                return type(app).send_task(app, name, *args, **options)  # Instrumentations patch the class.
        finally:
            _has_new_id.reset(token)

    app.send_task, app.producer_or_acquire = send_task, producer_or_acquire
    internals.name_main_tasks_alike(app)
    if attachment.options.only is None:
        internals.keep_beat_from_broker(app)
        internals.hide_missing_host()


@contextmanager
def _noting_unsent_body(name: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if (holding := held.get()) is not None and internals.is_inside(internals.SENDS_CHORD_BODY):
            holding.unsent = f"The body {name} of its chord could not be sent: {summary(error)}"
        raise


def require_supported(app: Any) -> None:
    """Refuse a configuration with which no message could be carried."""
    if internals.has_rpc_backend(app):
        raise ImproperlyConfigured(
            "The result backend rpc:// needs a broker, which FlowFabric replaces. Set result_backend to a "
            "database or Redis, or remove it."
        )
    if app.conf.task_protocol != internals.PROTOCOL:
        raise ImproperlyConfigured("FlowFabric carries only task_protocol 2. Remove that setting.")


def _publish(
    attachment: Attachment,
    body: Any,
    *,
    headers: dict[str, Any],
    exchange: Any,
    routing_key: str,
    serializer: str,
    compression: str | None,
    retry_policy: dict[str, Any],
    **properties: Any,
) -> None:
    """Submit a message, with the arguments of kombu's ``Producer.publish``."""
    app, exchange = attachment.celery, getattr(exchange, "name", exchange) or ""
    if app.conf.task_send_sent_event:
        warn(
            log,
            Code.SETTING_IGNORED,
            "task_send_sent_event is ignored, because events need a broker",
            "Remove it",
        )
    message = message_of(
        body,
        headers,
        serializer,
        compression,
        queue=queue_of(app, headers["task"], exchange, routing_key, properties.get("declare")),
        exchange=exchange,
        routing_key=routing_key,
        properties={
            name: value.value if isinstance(value, Enum) else value  # as it comes from a broker
            for name, value in properties.items()
            if name not in _PRODUCER_OPTIONS and isinstance(value, str | int | float)
        },
    )
    priority_of(attachment, message)  # A refusal must reach the sender, even if the message is held.
    if (holding := held.get()) is not None and (holding.holds_all or holding.is_retry(message)):
        holding.messages.append(message)
        return
    policy = retry_policy if properties["retry"] else None
    outgoing = _Outgoing(replace(message, has_new_id=bool(_has_new_id.get())), send_once.get(), policy)
    if (page := _page.get()) is None or page.attachment is not attachment or page.is_closed:
        _Page(attachment).add(outgoing, may_wait=False)
    else:  # A message that may be too large must fail before any later one is sent.
        page.add(outgoing, may_wait=bool(headers.get("group")) and len(message.body) < _SMALL_CHARS)


class _Outgoing(NamedTuple):
    """A message, with its idempotency key and Celery's policy for an outage."""

    message: Message
    key: str | None
    retry_policy: dict[str, Any] | None


class _Page:
    """The members of a group that are being gathered, so that they share commits."""

    def __init__(self, attachment: Attachment) -> None:
        self.attachment, self.is_closed = attachment, False
        self._members: list[_Outgoing] = []
        self._begun_at = 0.0

    def add(self, outgoing: _Outgoing, *, may_wait: bool) -> None:
        """Submit a message after the earlier ones, at once or with those that follow it."""
        if self._members and not (may_wait and outgoing.retry_policy == self._members[0].retry_policy):
            self.submit()
        if not self._members:
            self._begun_at = time.monotonic()
        self._members.append(outgoing)
        if not may_wait or len(self._members) >= PAGE_MESSAGES or time.monotonic() - self._begun_at >= PAGE_S:
            self.submit()

    def submit(self) -> None:
        """Submit the gathered messages, and wait until they are stored."""
        members, self._members, attachment = self._members, [], self.attachment
        commands: list[CreateExecutionArgs] = []
        submitter_id = calling_run()

        async def submit(engine: AnyEngine) -> None:
            if not commands:  # A repeat has the same ids, so it creates no second runs.
                new = [await creation_of(attachment, engine, one.message, one.key) for one in members]
                # A full store accepts the work of a run, which would otherwise wait for itself to make room.
                commands.extend(replace(one, submitted_by=submitter_id) for one in with_ascending_ids(new))
            if len(commands) == 1:
                await engine.execute(commands[0])
                return
            for outcome in await engine.execute_many(commands):
                unwrap(outcome)

        if members:
            with explaining_size(members[0].message):
                call_store(attachment.access, submit, members[0].retry_policy)


@contextmanager
def explaining_size(message: Message) -> Iterator[None]:
    """Name the task and the remedies if the block is refused because a message is too large."""
    try:
        yield
    except errors.InvalidInput as error:
        if error.field != "input_payload":
            raise
        raise errors.InvalidInput(
            f"The message for the task {message.headers['task']} is too large: it may have {error.rule}, but "
            f"has {error.value.strip('<>')}. Send it with Celery's option compression, or give the "
            "FlowFabric app the codec Offload.",
            field=error.field,
            value=error.value,
            rule=error.rule,
        ) from None


async def creation_of(
    attachment: Attachment, engine: AnyEngine, message: Message, key: str | None = None
) -> CreateExecutionArgs:
    """Return the command that submits a message."""
    hook = FailureHook(kind=report_kind(message.queue), lane_id=message.queue)
    [command] = await attachment.access.submissions.creations(
        engine,
        message.headers["task"],
        [msgspec.to_builtins(message)],
        {
            "lane": message.queue,
            "priority": priority_of(attachment, message),
            "delay": delay_s_of(message) or None,
            "tags": {ID_TAG: id_of(message)},
            "policy": ExecutionPolicy(on_failure=hook),
            "idempotency_key": key,
        },
    )
    # A message needs no comparison with its handler's schema, neither here nor in the claim.
    parts = tuple(part for part in command.declared_parts if part is not DeclaredPart.INPUT)
    return replace(command, declared_parts=parts, input_binding=_BINDING)


def id_of(message: Message) -> str:
    """Return the id of a message's task."""
    task_id = message.headers["id"]
    return task_id if isinstance(task_id, str) else str(message.decoded_headers()["id"])


def delay_s_of(message: Message) -> float:
    """Return the time until a message's ``eta``, by this host's clock, from which Celery has computed it."""
    if not (text := message.headers.get("eta")):
        return 0
    eta: datetime = maybe_make_aware(maybe_iso8601(text))  # Without a zone, Celery's worker reads UTC.
    return max((eta - datetime.now(UTC)).total_seconds(), 0)


def queue_of(app: Any, task: str, exchange: str, routing_key: str, declared: Any = None) -> str:
    """Return the one queue to which a broker would deliver a message.

    Raises:
        ImproperlyConfigured: the exchange is not direct, or has no such queue or several.
    """
    if not exchange:
        return routing_key
    bindings = [
        (queue.name, binding.exchange.type, binding.routing_key)
        for queue in (*app.amqp.queues.values(), *(declared or ()))
        for binding in (queue, *getattr(queue, "bindings", ()))
        if getattr(getattr(binding, "exchange", None), "name", None) == exchange
    ]
    if kinds := {kind for _, kind, _ in bindings} - {"direct"}:
        routing = "a broadcast queue" if "fanout" in kinds else f"{min(kinds)} routing"
        problem = f"uses {routing} through the exchange {exchange!r}, which needs a broker"
    elif len(names := {name for name, _, key in bindings if key == routing_key}) == 1:
        return str(names.pop())
    else:
        problem = (
            f"reaches {len(names)} queues by the exchange {exchange!r} and the routing key {routing_key!r}"
        )
    raise ImproperlyConfigured(
        f"The task {task} {problem}. Route it to one queue with a direct exchange, or leave it on the broker "
        "with attach(..., only=...)."
    )


def priority_of(attachment: Attachment, message: Message) -> int:
    """Return a message's priority as that of a run, for which higher is more urgent.

    Raises:
        ImproperlyConfigured: the message has a priority, and nothing says which end is urgent.
    """
    given = message.properties.get("priority")
    scheme = str(attachment.celery.conf.broker_write_url or "").partition(":")[0].partition("+")[0]
    urgent = attachment.options.urgent or _URGENT_END.get(scheme)
    if urgent is None and given is not None:
        raise ImproperlyConfigured(
            f"The task {message.headers['task']} has a priority, but brokers differ in which end is urgent. "
            'Pass urgent="low" to attach if 0 is the most urgent, as on Redis, or else urgent="high".'
        )
    level = max(int(given or 0), 0)
    return max(_LOWEST_ON_REDIS - level, 0) if urgent == "low" else level
