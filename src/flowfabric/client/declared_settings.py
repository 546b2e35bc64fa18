"""Declaring budgets, quotas and schedules in ``on_start``, and renewing them with each worker heartbeat."""

import asyncio
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, TypeAlias, cast

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.budgets import CreateBudgetArgs, DeclareBudgetArgs
from flowfabric.contracts.overrides import Declared, Declarer
from flowfabric.contracts.quotas import CreateQuotaPolicyArgs, DeclareQuotaPolicyArgs
from flowfabric.contracts.schedules import CreateScheduleArgs, DeclareScheduleArgs, ScheduleUpdated
from flowfabric.handlers import Handler
lazy from flowfabric.client.run_calls import CallName, Sender, send
lazy from flowfabric.client.schedules import schedule_declaration
lazy from flowfabric.engine.interface import AnyEngine

Creation: TypeAlias = CreateBudgetArgs | CreateQuotaPolicyArgs | CreateScheduleArgs
Declaration: TypeAlias = DeclareBudgetArgs | DeclareQuotaPolicyArgs | DeclareScheduleArgs

log = logging.getLogger("flowfabric")
worker_log = logging.getLogger("flowfabric.worker")

_starting: Final[ContextVar[Sequence[object]]] = ContextVar("flowfabric_declaring", default=())
"""A marker that is non-empty while the current context is inside ``on_start``."""


@contextmanager
def inside_on_start() -> Iterator[None]:
    """Make the ``create_*`` calls in the block declare budgets, quotas and schedules, as in ``on_start``."""
    mark = [True]
    token = _starting.set(mark)
    try:
        yield
    finally:
        # Clear the list as well as resetting the variable: tasks started in the block share the list, and may
        # outlive the block.
        mark.clear()
        _starting.reset(token)


class StartDeclarations:
    """The budgets, quotas and schedules that an app has declared in its ``on_start`` functions.

    Iterating yields their declaration commands, which the app's workers resend with each heartbeat.
    """

    def __init__(self) -> None:
        self._by_subject: dict[str, Declaration] = {}

    def __iter__(self) -> Iterator[Declaration]:
        return iter(list(self._by_subject.values()))

    async def create(self, sender: Sender, name: CallName, creation: Creation) -> None:
        """Create a budget, quota or schedule, or declare it if called from an ``on_start`` function.

        The two differ if the object already exists with other values: declaring it applies the new values,
        whereas creating it raises a conflict error. In a handler, the creation is journalled as ``name``.
        """
        if not _starting.get():
            await send(sender, name, cast("Command[object]", creation))
            return
        declaration = _declaration_of(creation)
        result = cast("Declared | ScheduleUpdated", await sender.execute(declaration))
        self._by_subject[_subject(declaration)] = declaration
        _explain(log, declaration, result)


class Renewals:
    """An object that resends a worker's declarations to the engine with each heartbeat.

    The declarations are the budgets, quotas and schedules from the app's ``on_start`` functions, and the
    schedules of its handlers.
    """

    def __init__(
        self,
        engine: AnyEngine,
        handlers: Mapping[str, Handler[..., Any]],
        declarations: Iterable[Declaration],
        *,
        namespace: str,
        instance_id: str,
    ) -> None:
        self._engine = engine
        self._handlers = handlers
        self._of_app = declarations
        self._namespace = namespace
        self._first = Declarer(worker_instance_id=instance_id)
        self._renewal = replace(self._first, is_renewal=True)
        self._of_handlers: dict[str, DeclareScheduleArgs] = {}
        self._invalid: set[str] = set()

    def forget(self, kind: str) -> None:
        """Discard a replaced handler's declaration, so that the next ``send`` declares the new one."""
        self._of_handlers.pop(kind, None)
        self._invalid.discard(kind)

    async def send(self, timeout_s: float) -> None:
        """Send all declarations to the engine in one call, without ever raising an error.

        A declaration that is already in effect does not cause a write to the store.
        """
        engine, namespace = self._engine, self._namespace
        try:
            async with asyncio.timeout(timeout_s):
                for kind, handler in list(self._handlers.items()):
                    if kind not in self._of_handlers:
                        await self._prepare(kind, handler)
                # Handlers come first: the end of a handler's schedule frees its name for one from `on_start`.
                commands: list[Declaration] = [
                    command for kind, command in self._of_handlers.items() if kind not in self._invalid
                ]
                commands += [replace(command, declarer=self._renewal) for command in self._of_app]
                results = await engine.execute_many(commands, namespace=namespace) if commands else []
        except Exception as error:  # noqa: BLE001 - a failed declaration must not stop other work
            for kind, handler in self._handlers.items():
                known = self._of_handlers.get(kind)
                if handler.schedule is not None and (known is None or not known.declarer.is_renewal):
                    worker_log.error("the schedule of %r is not in force: %r", kind, error)
            return
        for command, result in zip(commands, results, strict=True):
            if command.declarer.is_renewal or not isinstance(command, DeclareScheduleArgs):
                # These results need no handling: a failed command is resent with the next heartbeat, and
                # store outages are logged elsewhere.
                continue
            if isinstance(result, ScheduleUpdated):
                self._of_handlers[command.name] = replace(command, declarer=self._renewal)
                if command.timing is not None:
                    _explain(worker_log, command, result)
            elif command.timing is not None:
                worker_log.error("the schedule of %r is not in force: %r", command.name, result)
            if isinstance(result, errors.InvalidInput):
                self._invalid.add(command.name)

    async def _prepare(self, kind: str, handler: Handler[..., Any]) -> None:
        """Build a handler's declaration. This calls its lock and quota key functions, which may raise."""
        try:
            declaration = await schedule_declaration(self._engine, self._namespace, handler)
        except Exception as error:  # noqa: BLE001 - the other schedules must still be declared
            worker_log.error("the schedule of %r is not in force: %r", kind, error)
        else:
            self._of_handlers[kind] = replace(declaration, declarer=self._first)


def _declaration_of(creation: Creation) -> Declaration:
    if isinstance(creation, CreateBudgetArgs):
        return DeclareBudgetArgs(budget=creation)
    if isinstance(creation, CreateQuotaPolicyArgs):
        return DeclareQuotaPolicyArgs(quota=creation)
    return DeclareScheduleArgs(
        namespace=creation.namespace,
        name=creation.name,
        timing=creation.timing,
        submission=creation.submission,
        delay_ms=creation.delay_ms,
        inherited=creation.inherited,
        has_lock_function=creation.has_lock_function,
        by_handler=False,
    )


def _subject(declaration: Declaration) -> str:
    if isinstance(declaration, DeclareBudgetArgs):
        return f"budget {declaration.budget.name or declaration.budget.budget_id!r}"
    if isinstance(declaration, DeclareQuotaPolicyArgs):
        return f"quota {declaration.quota.name or declaration.quota.quota_policy_id!r}"
    return f"schedule {declaration.name!r}"


def _explain(logger: logging.Logger, declaration: Declaration, result: Declared | ScheduleUpdated) -> None:
    """Log a message if a declaration's values have not taken effect.

    This happens if another release's values take precedence, or if an operator has overridden them.
    """
    subject = _subject(declaration)
    if not result.is_accepted:
        remedy = ""
        if isinstance(declaration, DeclareScheduleArgs) and declaration.by_handler:
            remedy = (
                ". A higher version of the handler wins even if it has no schedule or no worker: to return "
                f"to version {declaration.version}, delete the schedule, even if it is not listed, and "
                "restart a worker"
            )
        logger.warning(
            "%s keeps the values of another release, because that release is newer, its workers are still "
            "running, or this app's token only permits submitting%s",
            subject,
            remedy,
        )
    elif differing := [str(override) for override in result.overrides if override.value != override.declared]:
        level = logging.WARNING if result.changed else logging.INFO
        logger.log(level, "%s has overrides, which stay in force: %s", subject, "; ".join(differing))
