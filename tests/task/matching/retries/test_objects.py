"""An object's attributes count only where they tell the uses of a name apart."""

from contextlib import asynccontextmanager, contextmanager

import httpx
import pytest

from flowfabric import Depends, SyncTask, Task
from tests.task.matching.retries.programs import Errors, act, work


class Client:
    def __init__(self):
        self.requests, self.session = 0, None

    def request(self, effect):
        self.requests += 1
        act(effect)

    def connect(self):
        act("connect")
        self.session = "open"

    def charge(self, item):
        if self.session is None:
            self.connect()
        work(item)


class Document:
    def __init__(self):
        self.is_paid, self.meta = False, {}

    def unlock(self):
        act("unlock")


@asynccontextmanager
async def locked(task, request, *arguments):
    await task.step("lock", request, "lock", *arguments)
    try:
        yield
    finally:
        await task.step("unlock", request, "unlock", *arguments)


async def in_context_manager(task: Task):
    client = Client()
    async with locked(task, client.request):
        await task.step("job", client.request, "job")


def in_sync_context_manager(task: SyncTask):
    client = Client()

    @contextmanager
    def lock():
        task.step("lock", client.request, "lock")
        try:
            yield
        finally:
            task.step("unlock", client.request, "unlock")

    with lock():
        task.step("job", client.request, "job")


async def on_both_paths(task: Task):
    client = Client()
    await task.step("lock", client.request, "lock")
    try:
        await task.step("job", client.request, "job")
    except ConnectionError:
        await task.step("unlock", client.request, "unlock")
        raise
    await task.step("unlock", client.request, "unlock")


async def with_httpx_client(task: Task):
    transport = httpx.MockTransport(lambda _: httpx.Response(200))
    async with httpx.AsyncClient(transport=transport) as client, locked(task, act, client):
        await task.step("job", act, "job", client)


async def with_sqlalchemy_session(task: Task):
    from sqlalchemy.orm import Session

    with Session() as session:
        async with locked(task, act, session):
            await task.step("job", act, "job", session)


@pytest.mark.parametrize(
    "job",
    [
        in_context_manager,
        in_sync_context_manager,
        on_both_paths,
        with_httpx_client,
        pytest.param(with_sqlalchemy_session, marks=pytest.mark.library),
    ],
)
async def test_a_clients_state_repeats_no_cleanup(finish, did, job):
    await finish(job, "job")
    assert did == ["lock", "unlock", "job"]


async def test_an_attribute_that_only_a_successful_step_sets_repeats_no_cleanup(finish, did):
    async def job(task: Task):
        client = Client()
        try:
            await task.step("connect", client.connect)
        finally:
            await task.step("close", client.request, "close")

    await finish(job, "connect")
    assert did == ["close", "connect"]


async def test_an_attribute_that_the_handler_sets_repeats_no_cleanup(finish, did):
    async def job(task: Task):
        document = Document()
        try:
            await task.step("job", act, "job")
            document.is_paid = True
        finally:
            await task.step("unlock", document.unlock)

    await finish(job, "job")
    assert did == ["unlock", "job"]


@pytest.mark.slow
async def test_another_line_saves_an_object_whose_dict_has_changed(finish, did):
    def store(document):
        act(document.meta["state"])

    async def job(task: Task):
        document = Document()
        try:
            await task.step("job", act, "job")
        except ConnectionError:
            document.meta["state"] = "failed"
            await task.step("save", store, document)
            raise
        document.meta["state"] = "done"
        await task.step("save", store, document)

    await finish(job, "job")
    assert did == ["failed", "job", "done"]


@pytest.mark.slow
async def test_a_client_that_logs_in_at_its_first_use_charges_each_item_once(finish, did):
    async def job(task: Task, client: Client = Depends(Client)):
        with Errors() as errors:
            for item in "abc":
                with errors.collect():
                    await task.step("charge", client.charge, item)

    await finish(job, "connect")
    assert did == ["connect", "work b", "work c", "connect", "work a"]
