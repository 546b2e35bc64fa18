"""Publishing a worker's handler declarations. Failures are logged and never stop the worker."""

import asyncio
import inspect
import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final

from flowfabric import errors
from flowfabric.codec.type_schemas import schema_of
from flowfabric.contracts.base import Command
from flowfabric.contracts.declarations import (
    DeclarationPublished,
    HandlerDeclaration,
    PublishDeclarationArgs,
    WithdrawDeclarationArgs,
)
from flowfabric.contracts.limits import JSON_CHARS_MAX, TEXT_CHARS_MAX
from flowfabric.core.rules.submissions import clamp_priority
from flowfabric.engine.outages import LOCKED_RETRY_S, FaultLog, is_locked
from flowfabric.handlers import Handler
from flowfabric.handlers.defaults import shown_defaults
from flowfabric.handlers.signatures import underlying_function
from flowfabric.handlers.templates import TemplateKey
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric.worker")

HEARTBEATS_PER_ROUND: Final = 3
"""The number of heartbeats after which a worker publishes all its handler declarations again.

Publishing again writes nothing, unless a worker of another version has died or the store has lost a
declaration.
"""
LOCKED_TRIES_MAX: Final = 8
"""The maximum number of times that one call sends a declaration that an open transaction has locked."""


class Publisher:
    """Publishes the declarations of one worker's handlers, and withdraws them when the worker stops.

    Attributes:
        is_blocked: whether the latest call gave up because an open transaction had locked a declaration.
    """

    def __init__(
        self,
        engine: AnyEngine,
        namespace: str,
        instance_id: str,
        handlers: Mapping[str, Handler[..., Any]],
        carried_tags: tuple[str, ...] = (),
    ) -> None:
        self._engine = engine
        self._namespace = namespace
        self._instance_id = instance_id
        self._handlers = handlers
        self._carried_tags = carried_tags
        self._commands: dict[str, PublishDeclarationArgs] = {}
        self._settled: set[str] = set()
        """The handler kinds whose declarations need not be sent again before the next periodic refresh."""
        self._heartbeats = 0
        self.is_blocked = False
        self._fault_log = FaultLog()

    def note_heartbeat(self) -> None:
        """Count a heartbeat, and periodically mark all declarations to be published again."""
        self._heartbeats += 1
        if self._heartbeats % HEARTBEATS_PER_ROUND == 0:
            self._settled.clear()

    def prepare(self, kind: str) -> None:
        """Build the declaration of a new or replaced handler, for the next ``publish``."""
        self._settled.discard(kind)
        self._commands[kind] = PublishDeclarationArgs(
            namespace=self._namespace,
            worker_instance_id=self._instance_id,
            declaration=declaration_of(self._handlers[kind], self._carried_tags),
        )

    async def publish(self, timeout_s: float) -> None:
        """Publish the handler declarations that are new or that could not be published last time.

        A declaration that conflicts with another worker's declaration is also sent again, in case that worker
        has died.
        """
        kinds = [kind for kind in self._handlers if kind not in self._settled]
        for kind in kinds:
            if kind not in self._commands:
                self.prepare(kind)
        results = await self._send([self._commands[kind] for kind in kinds], timeout_s)
        for kind, result in zip(kinds, results, strict=True):
            if result == DeclarationPublished(has_rivals=False) or isinstance(result, errors.InvalidInput):
                self._settled.add(kind)
        if refusal := next((error for error in results if isinstance(error, errors.InvalidInput)), None):
            warn(
                log,
                Code.DECLARATION_REJECTED,
                "a handler declaration was rejected, so runs submitted by name will not get that "
                f"handler's options: {refusal!r}",
                "Correct the option that the error names",
            )

    async def withdraw(self, timeout_s: float) -> None:
        """Withdraw the worker's handler declarations, because the worker no longer runs these handlers."""
        commands = [
            WithdrawDeclarationArgs(
                namespace=self._namespace, worker_instance_id=self._instance_id, kind=kind
            )
            for kind in self._commands
        ]
        for command, result in zip(commands, await self._send(commands, timeout_s), strict=True):
            if not isinstance(result, Exception):
                self._commands.pop(command.kind, None)

    async def _send(self, commands: Sequence[Command[Any]], timeout_s: float) -> Sequence[object]:
        self.is_blocked = False
        if not commands:
            return ()
        try:
            async with asyncio.timeout(timeout_s):
                return await self._send_until_unlocked(commands)
        except Exception as error:  # noqa: BLE001 - the worker's heartbeat already reports outages
            log.debug("could not publish or withdraw handler declarations: %r", error)
            return [error] * len(commands)

    async def _send_until_unlocked(self, commands: Sequence[Command[Any]]) -> Sequence[object]:
        results = list(await self._engine.execute_many(commands, namespace=self._namespace))
        for _ in range(LOCKED_TRIES_MAX - 1):
            if not (locked := [at for at, result in enumerate(results) if is_locked(result)]):
                break
            await asyncio.sleep(LOCKED_RETRY_S)
            again = [commands[at] for at in locked]
            answers = await self._engine.execute_many(again, namespace=self._namespace)
            for at, answer in zip(locked, answers, strict=True):
                results[at] = answer
        if refusal := next(filter(is_locked, results), None):
            self.is_blocked = True
            self._fault_log.warn(log, "cannot change a handler declaration yet, trying again", refusal)
        return results


def declaration_of(handler: Handler[..., Any], carried_tags: tuple[str, ...] = ()) -> HandlerDeclaration:
    """Build the declaration that a worker publishes for a handler."""
    paragraph = inspect.cleandoc(underlying_function(handler.function).__doc__ or "").partition("\n\n")[0]
    result_schema = schema_of(handler.result_type, as_written=True)
    signature, quota_key = handler.parameters.signature, handler.computed_quota_key
    return HandlerDeclaration(
        kind=handler.kind,
        version=handler.version or 1,
        description="".join(filter(str.isprintable, " ".join(paragraph.split())))[:TEXT_CHARS_MAX],
        input_schema=signature.input_schema,
        input_binding=signature.binding,
        input_is_optional=not handler.parameters.required,
        result_schema=result_schema if len(result_schema) <= JSON_CHARS_MAX else "",
        lane_id=handler.lane,
        priority=clamp_priority(handler.priority),
        policy=handler.policy,
        lock=handler.lock if isinstance(handler.lock, str) else None,
        places=handler.places,
        shown_defaults=shown_defaults(handler.function, handler.parameters),
        overlap=handler.overlap,
        carried_tags=carried_tags,
        arguments_schema="" if signature.binding.lists_arguments else signature.arguments_schema,
        computes_lock=handler.computes_lock,
        computes_quota_key=quota_key is not None,
        lock_template=handler.lock.published if isinstance(handler.lock, TemplateKey) else None,
        quota_key_template=quota_key.published if isinstance(quota_key, TemplateKey) else None,
    )
