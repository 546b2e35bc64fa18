"""The calls that HTTP clients, agents and database steps record follow the same rule as steps."""

import json
import uuid

import httpx
import pytest

from flowfabric import SyncTask, Task
from flowfabric.integrations.httpx import http_client
from tests.task.matching.retries.programs import ITEMS, Errors, act, mark, once_each, work

pytestmark = pytest.mark.slow


def respond(request):
    body = request.content.decode()
    try:
        act(f"{request.url.path} {body}".strip())
    except ConnectionError as error:
        if request.url.path.startswith("/send"):
            raise httpx.ConnectError(str(error)) from error
        return httpx.Response(500)
    return httpx.Response(200, text=f"<{body}>")


async def post(task, path, content="", **options):
    client = http_client(task, transport=httpx.MockTransport(respond), base_url="http://shop.invalid")
    return (await client.post(path, content=content, **options)).raise_for_status().text


@pytest.fixture
def ask():
    """Run an agent whose tool works on an item."""
    from pydantic_ai import Agent, RunContext

    from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent

    agent = Agent("test", name="support", deps_type=str, capabilities=[FlowFabricDurability()])

    @agent.tool
    async def look_up(context: RunContext[str]) -> str:
        return work(context.deps)

    return lambda task, item: run_agent(task, agent, f"order {item}", deps=item)


async def test_two_requests_to_one_address_get_their_own_items_responses(finish, did):
    async def job(task: Task):
        texts = []
        with Errors() as errors:
            for item in ITEMS:
                with errors.collect(httpx.HTTPError):
                    summary = await post(task, "/chat", f"summarise {item}")
                    texts.append(await post(task, "/chat", f"translate {summary}"))
        return texts

    run = await finish(job, "/chat summarise b")
    assert await run.result() == [f"<translate <summarise {item}>>" for item in ITEMS]
    assert len(did) == len(set(did)) == 10


async def test_requests_to_an_items_own_addresses_are_sent_once(finish, did):
    async def job(task: Task):
        with Errors() as errors:
            for item in ITEMS:
                with errors.collect(httpx.HTTPError):
                    await post(task, f"/{item}/ship")
                    await post(task, f"/{item}/notify")

    await finish(job, "/b/ship")
    assert sorted(did) == [f"/{item}/{verb}" for item in ITEMS for verb in ("notify", "ship")]


async def test_each_response_is_saved_once(finish, did):
    async def job(task: Task):
        with Errors() as errors:
            for item in ITEMS:
                with errors.collect(httpx.HTTPError):
                    await task.step("mark", mark, item, await post(task, "/chat", item))

    await finish(job, "/chat b")
    assert sorted(did) == once_each("/chat", "mark")


async def test_a_request_is_sent_again_for_another_body_but_not_for_another_header(finish, did):
    async def job(task: Task):
        with Errors() as errors:
            for item in "abc":
                with errors.collect(httpx.ConnectError):
                    await post(task, f"/send/{item}", headers={"X-Request-Id": uuid.uuid4().hex})
            await post(task, "/report", f"{len(errors)} failed")

    await finish(job, "/send/a")
    assert did == ["/send/b", "/send/c", "/report 1 failed", "/send/a", "/report 0 failed"]


@pytest.mark.library
async def test_a_database_step_runs_once_for_each_item(finish, did, tmp_path):
    from sqlalchemy import NullPool, create_engine
    from sqlalchemy.orm import sessionmaker

    from flowfabric.integrations.sqlalchemy import once, step_table

    def insert(session, item):
        mark(item)

    def job(task: SyncTask):
        engine = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)
        step_table.create(engine, checkfirst=True)
        sessions = sessionmaker(engine)
        with Errors() as errors:
            for item in ITEMS:
                with errors.collect():
                    task.step("work", work, item)
                    task.step("mark", once(task, sessions, insert), item)

    await finish(job, "work b")
    assert sorted(did) == once_each("work", "mark")


@pytest.mark.library
async def test_an_agent_gives_each_item_its_own_answer(finish, did, ask):
    async def job(task: Task):
        answers = []
        with Errors() as errors:
            for item in ITEMS:
                with errors.collect():
                    answers.append(json.loads((await ask(task, item)).output)["look_up"])
                    await task.step("mark", mark, answers[-1])
        return answers

    run = await finish(job, "work b")
    assert await run.result() == list(ITEMS)
    assert sorted(did) == once_each("work", "mark")


@pytest.mark.library
async def test_a_cleanup_after_an_agents_failed_tool_runs_once(finish, did, ask):
    async def job(task: Task):
        try:
            await ask(task, "a")
        finally:
            await task.step("close", act, "close")

    await finish(job, "work a")
    assert did == ["close", "work a"]
