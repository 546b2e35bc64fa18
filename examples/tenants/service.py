"""A service that summarises the documents of many tenants with one model provider, and asks for a review."""

import os
from typing import Annotated

from fastapi import Body, Depends, FastAPI, Header, HTTPException
from openai import AsyncOpenAI
from pydantic import Field

from flowfabric import FlowFabric, FlowFabricError, Run, Task, step
from flowfabric.integrations.fastapi import error_response, find_run, lifespan
from flowfabric.integrations.httpx import http_client

LIMITS = {"requests": 20, "tokens": 5_000}  # a minute, exactly as the provider states them
MINUTE_S = float(os.environ.get("MINUTE_S", "60"))
ANSWER_TOKENS = 200
TENANTS = {"ada": "acme", "bob": "bakery", "cleo": "clinic"}  # by user

ff = FlowFabric()
app = FastAPI(lifespan=lifespan(ff, worker=True), exception_handlers={FlowFabricError: error_response})


@ff.on_start
async def declare() -> None:
    await ff.create_budget("provider", hard=LIMITS, per=MINUTE_S)


@step(retries=3)
async def publish(tenant: str | None, summary: str) -> None:
    print(f"Published for {tenant}: {summary}")


@ff.handler(budgets=["provider"], retries=3)
async def summarise(task: Task, text: str) -> None:
    # The client counts the request itself, and waits until the request and its tokens fit into the budget.
    http = http_client(task, reserve={"tokens": len(text) // 3 + ANSWER_TOKENS})
    async with AsyncOpenAI(http_client=http) as client:
        reply = await client.chat.completions.create(
            model="gpt-5",
            messages=[{"role": "system", "content": "Summarise this."}, {"role": "user", "content": text}],
            max_completion_tokens=ANSWER_TOKENS,
        )
    summary = reply.choices[0].message.content or ""
    reviewers = [user for user, tenant in TENANTS.items() if tenant == task.tenant]
    decision = await task.wait_for_approval("review", question=f"Publish '{summary}'?", of=reviewers)
    if decision.approved:
        await publish(task.tenant, summary)


async def current_user(user: Annotated[str, Header()]) -> str:
    if user not in TENANTS:  # A real service checks a session or a token here.
        raise HTTPException(401, "Sign in first.")
    return user


User = Annotated[str, Depends(current_user)]


async def own_document(user: User, execution_id: str) -> Run:
    run = await find_run(ff)(execution_id)
    if (await run.view()).tenant != TENANTS[user]:  # A tenant by itself hides nothing.
        raise HTTPException(404, "There is no such run.")
    return run


@app.post("/documents")
async def upload(user: User, texts: list[Annotated[str, Field(max_length=10_000)]]) -> list[str]:
    return [run.execution_id for run in await ff.submit_many(summarise, texts, tenant=TENANTS[user])]


@app.get("/documents/{execution_id}")
async def status(run: Annotated[Run, Depends(own_document)]) -> dict:
    # position() counts only this tenant's runs. Do not show explain(), which can name those of others.
    return {"state": await run.state(), "position": await run.position()}


@app.get("/reviews")
async def open_reviews(user: User) -> dict[str, str]:
    # The condition leaves out approvals that name nobody, which are listed for everyone.
    return {one.execution_id: one.question async for one in ff.approvals(of=user) if user in one.of}


@app.post("/documents/{execution_id}/review")
async def review(
    user: User, run: Annotated[Run, Depends(own_document)], approved: Annotated[bool, Body(embed=True)]
) -> None:
    await (run.approve if approved else run.refuse)("review", by=user)
