"""Steps that write to the application's own database."""

import time

from flowfabric import SyncTask
from flowfabric.integrations.sqlalchemy import once
from tests.campaigns.soak import ledger
from tests.campaigns.soak.app import Job, handler
from tests.campaigns.soak.cases import feature
from tests.support.databases import sessions_of, write


@handler()
def book(task: SyncTask, job: Job) -> list:
    def write_and_linger():
        count = once(task, sessions_of(ledger.run_folder() / "application.db"), write)(job.case)
        time.sleep(0.2)  # a disturbance now falls between the commit and the step's record
        return count

    return [task.step("book", write_and_linger) for _ in range(5)]


@feature()
async def database_steps(case):
    await case.completes(await case.submit(book), [1, 2, 3, 4, 5])
