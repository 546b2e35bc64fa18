"""A flow's calls are digested only if it can be submitted again in another form."""

import pytest
from msgspec.structs import replace

from flowfabric.contracts.flows import FlowExists, SubmitFlowArgs
from flowfabric.core.records import Flow, flow_identity, key_for
from flowfabric.errors import IdempotencyConflict
from tests.worker.stage import store_of


async def command_of(app):
    flow = app.flow("mail")
    flow.add("send", {"to": "ada", "copies": 1})
    return (await flow.command(app.engine, app._submissions))[0]


def with_input(command, data):
    return replace(command, executions=(replace(command.executions[0], input_payload=data),))


@pytest.mark.parametrize("key", [None, "order-7"])
async def test_a_client_s_flow_has_a_digest_of_its_calls_only_with_a_key(app, key):
    flow = app.flow("mail")
    flow.add("send", 1)
    run = await app.submit_flow(flow, idempotency_key=key)
    [(_, _, stored)] = (await store_of(app).load([key_for(Flow, flow_identity(run.flow_id))])).rows
    assert bool(stored.calls_sha256) == bool(key)


async def test_a_flow_with_a_generated_id_is_recognised_when_it_is_sent_again(app):
    command = await command_of(app)
    await app.engine.execute(command)
    assert isinstance(await app.engine.execute(command), FlowExists)
    with pytest.raises(IdempotencyConflict):
        await app.engine.execute(with_input(command, b'{"to":"omar","copies":1}'))


async def test_a_flow_with_a_chosen_id_is_recognised_in_another_form(app):
    built = await command_of(app)
    command = SubmitFlowArgs(
        flow_id=built.flow_id, flow_kind="mail", namespace=built.namespace, executions=built.executions
    )
    await app.engine.execute(command)
    assert isinstance(await app.engine.execute(with_input(command, b'{"copies":1,"to":"ada"}')), FlowExists)
    with pytest.raises(IdempotencyConflict):
        await app.engine.execute(with_input(command, b'{"copies":2,"to":"ada"}'))
