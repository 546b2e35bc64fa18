"""Requests and commands that bring the server's sample execution and flow into a given state."""

from __future__ import annotations

from typing import Any

import httpx

from flowfabric.contracts.conditions import Single
from flowfabric.contracts.executions import CompleteExecutionArgs
from flowfabric.contracts.leases import ClaimBatchArgs, ClaimedWork
from flowfabric.contracts.streams import AppendFrameArgs
from flowfabric.contracts.suspensions import SuspendExecutionArgs
from flowfabric.engine.engine import Engine
from flowfabric.engine.ids import (
    fresh_waitpoint,
    new_execution_id,
    new_signal_id,
    new_suspension_id,
)
from tests.server.conftest import CREATION, EXECUTION, ID

FLOW = "8c90e2a4-51d7-4b0e-9f3a-7d1c6b5e2f48"


async def create(client: httpx.AsyncClient, **fields: object) -> httpx.Response:
    return await client.post("/v1/executions", json={**CREATION, **fields})


async def claim(engine: Engine) -> ClaimedWork:
    args = ClaimBatchArgs(lanes=("default",), worker_id="w", worker_instance_id="w-1", lease_ttl_ms=30_000)
    [work] = (await engine.execute(args, namespace="demo")).claims
    return work


async def complete(engine: Engine, result: bytes | None) -> None:
    work = await claim(engine)
    await engine.execute(
        CompleteExecutionArgs(
            execution_id=work.execution_id,
            fence=work.fence,
            attempt_index=work.attempt_index,
            source="lease_holder",
            result_payload=result,
        )
    )


async def open_flow(client: httpx.AsyncClient) -> httpx.Response:
    body = {"flow_id": FLOW, "flow_kind": "media", "namespace": "demo", "now": 1}
    return await client.post("/v1/flows", json=body)


async def add_member(client: httpx.AsyncClient) -> tuple[str, httpx.Response]:
    execution_id = new_execution_id(flow_id=FLOW)
    await client.post("/v1/executions", json={**CREATION, "execution_id": execution_id})
    body = {"flow_id": FLOW, "execution_id": execution_id, "now": 1}
    return execution_id, await client.post(f"/v1/flows/{FLOW}/members", json=body)


async def suspend(client: httpx.AsyncClient, engine: Engine) -> str:
    """Create an execution that waits. Returns its waitpoint's id."""
    await create(client)
    work = await claim(engine)
    waitpoint = fresh_waitpoint()
    await engine.execute(
        SuspendExecutionArgs(
            execution_id=ID,
            fence=work.fence,
            attempt_index=work.attempt_index,
            suspension_id=new_suspension_id(),
            waitpoints=(waitpoint,),
            resume_condition=Single(waitpoint_key=waitpoint.waitpoint_key),
        )
    )
    return waitpoint.waitpoint_id


async def token_of(client: httpx.AsyncClient, waitpoint_id: str) -> str:
    token: str = (await client.get(f"{EXECUTION}/waitpoints/{waitpoint_id}/token")).json()["token"]
    return token


async def signal(
    client: httpx.AsyncClient, waitpoint_id: str, token: str, **fields: object
) -> httpx.Response:
    body = {
        "execution_id": ID,
        "waitpoint_id": waitpoint_id,
        "signal_id": new_signal_id(),
        "signal_name": "approve",
        "signal_category": "human",
        "source_type": "cli",
        "source_identity": "ana",
        "target_scope": "waitpoint",
        "waitpoint_token": token,
        "payload": [34, 111, 107, 34],
        "now": 1,
    }
    return await client.post(f"{EXECUTION}/signal", json={**body, **fields})


def fence_of(work: ClaimedWork) -> dict[str, Any]:
    fence = work.fence
    return {"lease_id": fence.lease_id, "lease_epoch": fence.lease_epoch, "attempt_id": fence.attempt_id}


async def emit(engine: Engine, work: ClaimedWork, payload: bytes) -> None:
    await engine.execute(
        AppendFrameArgs(
            execution_id=work.execution_id,
            attempt_index=work.attempt_index,
            frame_type="token",
            payload=payload,
            **fence_of(work),
        )
    )


async def seen(client: httpx.AsyncClient, path: str, **query: Any) -> Any:
    answer = await client.get(path, params=query)
    assert answer.status_code == 200, answer.text
    return answer.json()
