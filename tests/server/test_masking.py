"""Waitpoint tokens that a handler has put into its data are masked for the read role."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest

from flowfabric import FlowFabric, Task
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.server.masking import without_tokens
from flowfabric.stores.memory import MemoryStore
from tests.support.planted_secrets import unpacked

DIGEST = f"sha256:{'ab' * 32}"
PATHS = (
    "/v1/view/executions/{id}/journal",
    "/v1/runs/{id}",
    "/v1/runs/{id}/steps",
    "/v1/runs/{id}/follow",
    "/v1/view/export",
    "/v1/view/export?format=csv",
    "/v1/executions/{id}/result",
    "/v1/executions/{id}/attempts/0/stream",
    "/v1/live/executions/{id}/attempts/0",
)


@pytest.fixture
async def shown() -> AsyncIterator[tuple[FlowFabric, str, dict[str, str]]]:
    """An execution that tells its token wherever a handler can: the app, its id and the secrets."""
    ff, secrets = FlowFabric(store=MemoryStore()), {}

    @ff.handler
    async def careless(task: Task) -> str:
        waitpoint = await task.create_waitpoint("review")
        link = task.waitpoint_link(waitpoint, "review", public_url="https://flows.example")
        secrets.update(
            token=waitpoint.token, mac=waitpoint.token.partition(":")[2], link=link.partition("#")[2]
        )
        await task.step("link", lambda: [link, DIGEST])
        await task.emit("asked", {"link": link, "token": waitpoint.token})
        await task.progress(1, f"answer at {link}")
        return f"{link} {waitpoint.token}"

    async with ff, asyncio.timeout(60):
        worker = asyncio.create_task(ff.run_worker())
        run = await ff.submit(careless)
        await run.result()
        await run.view()
        yield ff, run.execution_id, secrets
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)


async def told(ff: FlowFabric, role: Role, path: str, body: Any = None) -> str:
    options = ServerOptions(tokens=[entry_for("secret", "somebody", (role,), None)])
    transport = httpx.ASGITransport(app=make_app(Service(ff.engine, options)))
    async with httpx.AsyncClient(transport=transport, base_url="http://server") as client:
        method, headers = "GET" if body is None else "POST", {"Authorization": "Bearer secret"}
        answer = await client.request(method, path, json=body, headers=headers)
    assert answer.status_code == 200, path
    return unpacked(answer.text)


@pytest.mark.parametrize("path", PATHS)
async def test_the_read_role_sees_no_token(shown, path):
    ff, execution_id, secrets = shown
    seen = await told(ff, Role.READ, path.format(id=execution_id))
    assert [name for name, secret in secrets.items() if secret in seen] == []


async def test_commands_reveal_no_token_to_the_read_role_alone_or_in_a_batch(shown):
    ff, execution_id, secrets = shown
    command = {"execution_id": execution_id}
    among = {"commands": [{"operation": "read_journal", "command": command}]}
    for path, body in (("/v1/commands/read_journal", command), ("/v1/commands", among)):
        seen = await told(ff, Role.READ, path, body)
        assert "waitpoint review" in seen
        assert secrets["mac"] not in seen


async def test_text_that_only_looks_like_a_token_is_not_masked(shown):
    ff, execution_id, _ = shown
    assert DIGEST in await told(ff, Role.READ, f"/v1/view/executions/{execution_id}/journal")


async def test_an_operator_sees_the_token_and_a_submitter_only_in_the_result(shown):
    ff, execution_id, secrets = shown
    journal, result = f"/v1/view/executions/{execution_id}/journal", f"/v1/executions/{execution_id}/result"
    assert secrets["mac"] in await told(ff, Role.OPERATOR, journal)
    assert secrets["mac"] in await told(ff, Role.SUBMIT, result)
    assert secrets["mac"] not in await told(ff, Role.SUBMIT, journal)


async def test_a_token_or_link_is_masked_wherever_a_long_text_was_cut(shown):
    _, _, secrets = shown
    kid = secrets["token"].partition(":")[0]
    for whole, harmless in ((secrets["token"], len(kid) + 32), (f"/w/#{secrets['link']}", 128)):
        for length in range(harmless + 1, len(whole) + 1):
            assert without_tokens(whole[:length], str).endswith("*" * 32)


async def test_a_token_in_a_value_loses_its_key_id_too(shown):
    token = shown[2]["token"]
    assert without_tokens(f"é {token}.", str) == f"é {'*' * len(token)}."


async def test_searching_reasons_does_not_spell_out_a_token(shown):
    ff, _, secrets = shown
    run = await ff.submit("unserved")
    await run.cancel(f"undeliverable: {secrets['token']} at https://flows.example/w/#{secrets['link']}")
    guesses = {"undeliverable": True, secrets["mac"][:12]: False, secrets["link"][150:162]: False}
    for guess, is_found in guesses.items():
        seen = await told(ff, Role.READ, f"/v1/view/executions?reason={guess}")
        assert (run.execution_id in seen) == is_found


async def test_a_submitter_sees_no_token_in_an_input(shown):
    ff, _, secrets = shown
    run = await ff.submit("notify", ["please answer", secrets["token"]])
    text = await told(
        ff, Role.SUBMIT, "/v1/commands/read_run", {"execution_id": run.execution_id, "with_input": True}
    )
    assert "please answer" in text
    assert secrets["mac"] not in text
