"""The ``ask`` and ``note`` subcommands, which wait for a value of a run and print it."""

from argparse import Namespace

from flowfabric.cli.output import print_result, shown_payload
from flowfabric.cli.session import open_engine, user_name
from flowfabric.cli.values import json_payload
from flowfabric.cli.verbs.signals import warn_if_not_awaited
from flowfabric.client.documents import ValueAnswer, json_or_bytes
from flowfabric.client.replies import reply_to, wait_for_value
from flowfabric.client.run_calls import Sender
from flowfabric.contracts.replies import REQUEST_CATEGORY, AwaitedValue
from flowfabric.contracts.signals import SendSignalArgs
from flowfabric.engine.ids import new_signal_id
lazy from flowfabric.engine.interface import AnyEngine


async def ask(arguments: Namespace) -> int:
    """Run ``flowfabric ask``."""
    payload = None if arguments.payload is None else json_payload(arguments.payload, "the payload")
    request = SendSignalArgs(
        execution_id=arguments.execution_id,
        signal_id=new_signal_id(),
        signal_name=arguments.name,
        signal_category=REQUEST_CATEGORY,
        source_type="operator",
        source_identity=arguments.identity or user_name(),
        payload=payload,
        payload_encoding=None if payload is None else "json",
        idempotency_key=arguments.idempotency_key,
    )
    async with open_engine(arguments) as engine:
        sent = await engine.execute(request)
        await warn_if_not_awaited(engine, arguments, sent)
        return await _print_value(arguments, engine, reply_to(arguments.execution_id, sent))


async def note(arguments: Namespace) -> int:
    """Run ``flowfabric note``."""
    async with open_engine(arguments) as engine:
        value = AwaitedValue(execution_id=arguments.execution_id, note=arguments.name)
        return await _print_value(arguments, engine, value)


async def _print_value(arguments: Namespace, engine: AnyEngine, value: AwaitedValue) -> int:
    view = await wait_for_value(Sender(lambda: engine, arguments.namespace), value, arguments.timeout)
    answer = ValueAnswer(
        value.execution_id, value.signal_id, *json_or_bytes(view.payload, view.payload_encoding)
    )
    return print_result(arguments, answer, shown_payload(view.payload))
