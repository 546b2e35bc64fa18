"""Idempotency keys, transactions, retention, and plain HTTP requests."""

import asyncio
import itertools
import os
from contextlib import closing, suppress

import apsw
import asyncpg
import httpx

from flowfabric import Task, errors
from tests.campaigns.soak import ledger
from tests.campaigns.soak.app import RETENTION_S, Job, ff, handler, step
from tests.campaigns.soak.cases import feature
from tests.campaigns.soak.deployment import DATABASE_VARIABLE, SERVER_VARIABLE
from tests.campaigns.soak.features.trees import double
from tests.campaigns.soak.tries import CLOCK_SLACK_S, recorded_spans

ORDERS = "CREATE TABLE IF NOT EXISTS soak_orders (name text PRIMARY KEY)"
ORDER = "INSERT INTO soak_orders VALUES ($1) ON CONFLICT DO NOTHING"


@feature()
async def idempotency_keys(case):
    runs = await asyncio.gather(*(case.submit(double, "once", 4) for _ in range(3)))
    await case.completes(runs[0], 8)
    runs.append(await case.submit(double, "once", 4))
    case.expect("the number of runs under one key", len({run.execution_id for run in runs}), 1)
    other, key = case.job("other"), f"{case.name}/once"
    await case.expect_refusal(errors.IdempotencyConflict, ff.submit, double, other, idempotency_key=key)


def order_in_sqlite(job, key):
    try:
        with closing(apsw.Connection(os.environ[DATABASE_VARIABLE])) as connection:
            connection.set_busy_timeout(5_000)
            connection.execute("BEGIN IMMEDIATE")
            connection.execute(ORDERS)
            connection.execute(ORDER, [key])
            run = ff.within(connection).submit(double, job, idempotency_key=key)
            connection.execute("COMMIT" if job.part == "committed" else "ROLLBACK")
            return run.execution_id
    except apsw.BusyError as error:
        raise errors.StoreTimeout from error


async def order_in_postgres(job, key):
    try:
        connection = await asyncpg.connect(os.environ[DATABASE_VARIABLE])
        try:
            await connection.execute("BEGIN")
            await connection.execute(ORDERS)
            await connection.execute(ORDER, key)
            run = await ff.within(connection).submit(double, job, idempotency_key=key)
            await connection.execute("COMMIT" if job.part == "committed" else "ROLLBACK")
            return run.execution_id
        finally:
            connection.terminate()
    except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
        raise errors.StoreUnreachable from error


def check_transactions(entries):
    if entries.where("ran", part="abandoned"):
        yield "result", "a submission ran although its transaction was rolled back"


@feature(check=check_transactions, stores=("sqlite", "postgres"), clients=("client-direct",))
async def transactions(case):
    async def order(part):
        job, key = case.job(part, 3), f"{case.name}/{part}"
        if case.store == "sqlite":
            return ff.run(await asyncio.to_thread(order_in_sqlite, job, key))
        return ff.run(await order_in_postgres(job, key))

    abandoned = await case.call(order, "abandoned")
    await case.completes(case.acknowledge(await case.call(order, "committed")), 6)
    await case.expect_refusal(errors.ExecutionNotFound, abandoned.view)


def check_retention(entries):
    [removed] = entries.where("removed")
    spans = recorded_spans(entries, execution=removed.execution)
    if not spans:
        yield "lost", f"{removed.execution} was removed before it ran"
    elif (age := removed.at - spans[0][1]) < RETENTION_S - CLOCK_SLACK_S:
        yield "lost", f"{removed.execution} was removed {age:.1f} s after its end"


@feature(check=check_retention)
async def retention(case):
    """Without an idempotency key nothing keeps the run, and a repeated submission may make another."""
    tries = itertools.count()
    run = await case.call(lambda: ff.submit(double, case.job(next(tries))))
    with suppress(errors.ExecutionNotFound):
        await case.until(run.view, lambda _: False)
    case.record("removed", execution=run.execution_id)


@handler()
async def confirm(task: Task, job: Job) -> int:
    waitpoint = await task.create_waitpoint("confirmed")

    async def mail():
        draft = ledger.run_folder() / "markers" / f"{job.case}-{task.fence[1]}"
        draft.write_text(f"{waitpoint.waitpoint_id} {waitpoint.token}")
        draft.replace(draft.with_name(job.case))

    await step(task, "mail", action=mail)
    return (await task.wait_for_signal("confirmed", waitpoint=waitpoint, payload_type=int)).payload


async def post(http, path, document):
    """Send a request, and raise the error that the response names."""
    try:
        response = await http.post(path, json=document)
    except httpx.TransportError as error:
        raise errors.StoreUnreachable from error
    if response.is_success:
        return response.json()
    if response.json()["retryable"]:
        raise errors.StoreUnreachable(response.text)
    raise errors.error_for_code(response.json()["code"])(response.text)


@feature(clients=("client-http",))
async def routes_and_waitpoints(case):
    """A client without the library submits by name, and answers with a waitpoint's token."""
    headers = {"Authorization": f"Bearer {os.environ['FF_TOKEN']}"}
    url, letter = os.environ[SERVER_VARIABLE], ledger.run_folder() / "markers" / case.name
    async with httpx.AsyncClient(base_url=url, headers=headers, timeout=60, trust_env=False) as http:
        submission = {"kind": "confirm", "input": {"case": case.name}, "idempotency_key": case.name}
        run = case.acknowledge(ff.run((await case.call(post, http, "/v1/runs", submission))["execution_id"]))
        waitpoint_id, token = (await case.until(lambda: asyncio.to_thread(read_letter, letter))).split()
        answer = {"execution_id": run.execution_id, "waitpoint_id": waitpoint_id, "token": token}
        answer |= {"name": "confirmed", "payload": 7, "who": "somebody"}
        answered = errors.StateRefusal, errors.WaitpointNotFound, errors.InvalidToken
        await case.call(post, http, "/w/answer", answer, if_repeated=answered)
    await case.completes(run, 7)


def read_letter(path):
    return path.read_text() if path.exists() else None
