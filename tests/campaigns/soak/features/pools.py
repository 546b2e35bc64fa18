"""Bursts of short runs, which a process pool prefetches: handlers with `process=True`, and Celery's tasks.

They have no `Task`, so they write `pool_ran` with a name of their own.
"""

import asyncio
import os
import time
import uuid
from collections import Counter

from celery import Celery, group
from celery.exceptions import OperationalError

from flowfabric.integrations.celery import attach
from tests.campaigns.soak import ledger
from tests.campaigns.soak.app import Job, ff
from tests.campaigns.soak.cases import POLL_S, feature

BURST, WORK_S = 20, 0.005


@ff.handler(process=True)
def crunch(job: Job) -> int:
    ledger.write("pool_ran", case=job.case, name=job.part)
    time.sleep(WORK_S)
    return job.number**2


def check_all_ran(entries):
    if missing := set(entries.where("sent").values("name")) - set(entries.where("pool_ran").values("name")):
        yield "lost", f"{sorted(missing)} never ran"


@feature(check=check_all_ran)
async def process_burst(case):
    async def square(number):
        run = await case.call(
            ff.submit, crunch, case.job(number, number), idempotency_key=f"{case.name}/{number}"
        )
        case.record("sent", name=str(number))
        return await case.call(run.result)

    squares = await asyncio.gather(*map(square, range(BURST)))
    case.expect("the squares", squares, [number**2 for number in range(BURST)])


app = Celery("soak", broker="memory://", set_as_current=False)
app.conf.update(worker_concurrency=1, task_default_queue="default")
attach(app, ff)


def work(task, case):
    ledger.write("pool_ran", case=case, name=task.request.id)
    time.sleep(WORK_S)


late = app.task(name="late", bind=True, shared=False, acks_late=True, reject_on_worker_lost=True)(work)
# A worker that knows a task without `acks_late` prefetches none.
if os.environ.get(ledger.ROLE_VARIABLE) != "worker-a":
    early = app.task(name="early", bind=True, shared=False)(work)


async def send_group(case, task):
    """Send a burst, and wait until its runs have ended. Each try has new ids."""
    while True:
        ids = [str(uuid.uuid4()) for _ in range(BURST)]
        members = group([task.s(case.name).set(task_id=one) for one in ids], app=app)
        try:
            await asyncio.to_thread(members.delay)
            break
        except OperationalError:
            await asyncio.sleep(POLL_S)
    for one in ids:
        case.record("sent", name=one)
        await case.until(ff.runs(tags={"celery_id": one}, state="open").count, lambda count: not count)


@feature(check=check_all_ran)
async def celery_late_burst(case):
    await send_group(case, late)


def check_none_twice(entries):
    counts = Counter(entries.where("pool_ran").values("name"))
    if repeated := sorted(name for name, count in counts.items() if count > 1):
        yield "repeated", f"{repeated} ran twice without acks_late"


@feature(check=check_none_twice)
async def celery_early_burst(case):
    await send_group(case, early)
