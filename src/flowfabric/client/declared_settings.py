"""Declaring budgets, quotas and schedules: in ``on_start``, and again with each heartbeat of a worker."""

from __future__ import annotations

import asyncio
import logging
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, TypeAlias, cast

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.schedules import schedule_declaration
from flowfabric.contracts.budgets import CreateBudgetArgs, DeclareBudgetArgs
from flowfabric.contracts.overrides import Declared, Declarer
from flowfabric.contracts.quotas import CreateQuotaPolicyArgs, DeclareQuotaPolicyArgs
from flowfabric.contracts.schedules import CreateScheduleArgs, DeclareScheduleArgs, ScheduleUpdated

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from typing import Any

    from flowfabric.engine.interface import AnyEngine
    from flowfabric.handlers import Handler

Creation: TypeAlias = CreateBudgetArgs | CreateQuotaPolicyArgs | CreateScheduleArgs
Declaration: TypeAlias = DeclareBudgetArgs | DeclareQuotaPolicyArgs | DeclareScheduleArgs

log = logging.getLogger("flowfabric")
worker_log = logging.getLogger("flowfabric.worker")

_starting: Final[ContextVar[Sequence[object]]] = ContextVar("flowfabric_declaring", default=())
"""Not empty while this code runs inside ``on_start``."""


@contextmanager
def inside_on_start() -> Iterator[None]:
    """Treat the ``create_*`` calls in the block as declarations."""
    mark = [True]
    token = _starting.set(mark)
    try:
        yield
    finally:
        mark.clear()  # for tasks that were begun there, and go on
        _starting.reset(token)


class StartDeclarations:
    """An app's declarations from ``on_start``. Iterating gives the commands that its workers renew."""

    def __init__(self) -> None:
        self._by_subject: dict[str, Declaration] = {}

    def __iter__(self) -> Iterator[Declaration]:
        return iter(list(self._by_subject.values()))

    async def create(self, engine: AnyEngine, creation: Creation) -> None:
        """Declare something inside ``on_start``; elsewhere create it, which may raise a conflict."""
        if not _starting.get():
            await engine.execute(creation)
            return
        declaration = _declaration_of(creation)
        answer = cast("Declared | ScheduleUpdated", await engine.execute(declaration))
        self._by_subject[_subject(declaration)] = declaration
        _explain(log, declaration, answer)


class Renewals:
    """Keeps the declarations of one worker in force: those of its app, and its handlers' schedules."""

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

    async def send(self, patience_s: float) -> None:
        """Send all declarations in one call, which only reads while they are in force. It never raises."""
        engine, namespace = self._engine, self._namespace
        try:
            async with asyncio.timeout(patience_s):
                for kind, handler in list(self._handlers.items()):
                    if kind not in self._of_handlers:
                        made = await schedule_declaration(engine, namespace, handler)
                        self._of_handlers[kind] = replace(made, declarer=self._first)
                commands: list[Declaration] = [replace(one, declarer=self._renewal) for one in self._of_app]
                commands += [one for kind, one in self._of_handlers.items() if kind not in self._invalid]
                answers = await engine.execute_many(commands, namespace=namespace) if commands else []
        except Exception as error:  # noqa: BLE001 - declarations must not stop other work from being done
            for kind, handler in self._handlers.items():
                known = self._of_handlers.get(kind)
                if handler.schedule is not None and (known is None or not known.declarer.is_renewal):
                    worker_log.error("the schedule of %r is not in force: %r", kind, error)
            return
        for command, answer in zip(commands, answers, strict=True):
            if command.declarer.is_renewal or not isinstance(command, DeclareScheduleArgs):
                continue  # what fails is sent again; an outage is logged where it is noticed
            if isinstance(answer, ScheduleUpdated):
                self._of_handlers[command.name] = replace(command, declarer=self._renewal)
                if command.timing is not None:
                    _explain(worker_log, command, answer)
            elif command.timing is not None:
                worker_log.error("the schedule of %r is not in force: %r", command.name, answer)
            if isinstance(answer, errors.InvalidInput):
                self._invalid.add(command.name)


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
        by_handler=False,
    )


def _subject(declaration: Declaration) -> str:
    if isinstance(declaration, DeclareBudgetArgs):
        return f"budget {declaration.budget.name or declaration.budget.budget_id!r}"
    if isinstance(declaration, DeclareQuotaPolicyArgs):
        return f"quota {declaration.quota.name or declaration.quota.quota_policy_id!r}"
    return f"schedule {declaration.name!r}"


def _explain(logger: logging.Logger, declaration: Declaration, answer: Declared | ScheduleUpdated) -> None:
    """Log why the values in the code are not those in force."""
    subject = _subject(declaration)
    if not answer.is_accepted:
        logger.warning(
            "%s keeps the values of another release: that release is newer or its workers still run, "
            "or this token may only submit",
            subject,
        )
    elif differing := [str(one) for one in answer.overrides if one.value != one.declared]:
        level = logging.WARNING if answer.changed else logging.INFO
        logger.log(level, "%s has overrides, which stay in force: %s", subject, "; ".join(differing))
