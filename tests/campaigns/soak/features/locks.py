"""Locks, their state, templates and places, and batches."""

import asyncio

from flowfabric import Batch, Task, Template, errors
from flowfabric.contracts.declarations import ListDeclarationsArgs
from tests.campaigns.soak.app import Job, ff, handler, step
from tests.campaigns.soak.cases import feature
from tests.campaigns.soak.tries import check_concurrency, peak_of, recorded_spans

DEPOSITS = 6
PLACES, EXPORTS = 2, 5


@handler(lock=lambda job: job.case)
async def deposit(task: Task, job: Job) -> int:
    balance = await task.state(int) or 0
    await step(task, "check", hold=0.1)
    await task.sleep(0.1)
    await task.set_state(balance + 1)
    return balance


@feature(check=lambda entries: check_concurrency(entries, 1, step="check"))
async def locks(case):
    runs = await asyncio.gather(*(case.submit(deposit, part) for part in range(DEPOSITS)))
    balances = sorted([(await case.outcome(run))[1] for run in runs])
    case.expect("the balances that the runs found", balances, list(range(DEPOSITS)))
    case.expect("the balance", await case.call(ff.state, case.name), DEPOSITS)


async def submit_by_name(case, kind, part):
    """Submit as a process without the handler does, once a worker has published its declaration."""
    declarations = ListDeclarationsArgs(namespace=ff.namespace, kind=kind)
    await case.until(lambda: ff.engine.execute(declarations), lambda page: page.declarations)
    key = f"{case.name}/{part}"
    hidden = ff.handlers.pop(kind)  # A client plays one case of a feature at a time, so nobody misses it.
    try:
        return case.acknowledge(await case.call(ff.submit, kind, vars(case.job(part)), idempotency_key=key))
    finally:
        ff.handlers[kind] = hidden


async def submit_both_ways(case, function, count):
    """Submit runs one after the other, by name and by handler in turn."""
    return [
        await (case.submit(function, part) if part % 2 else submit_by_name(case, function.kind, part))
        for part in range(count)
    ]


@handler(lock=Template("account/{job.case}"))
async def post_entry(task: Task, job: Job) -> None:
    await step(task, "post")
    await task.set_state([*(await task.state(list[int]) or ()), int(job.part)])


@feature(check=lambda entries: check_concurrency(entries, 1, step="post"))
async def lock_templates(case):
    for run in await submit_both_ways(case, post_entry, DEPOSITS):
        await case.completes(run)
    order = await case.call(ff.state, f"account/{case.name}")
    case.expect("the order of the entries", order, list(range(DEPOSITS)))


@handler(lock=Template("exports/{job.case}"), places=PLACES)
async def hold_place(task: Task, job: Job) -> None:
    await step(task, "enter")
    await task.wait_for_signal("leave")
    await step(task, "leave", hold=0.1)


def check_places(entries):
    """A run has its place from its first recorded try to its last, also while it waits between them."""
    runs = filter(None, map(recorded_spans, entries.by("execution").values()))
    if (peak := peak_of([(spans[0][0], spans[-1][1]) for spans in runs])) > PLACES:
        yield "limit", f"{peak} runs held a lock with {PLACES} places"


@feature(check=check_places)
async def lock_places(case):
    """A holder ends only when all places are taken, so an unused place leaves the case unfinished."""
    runs = await submit_both_ways(case, hold_place, EXPORTS)
    cancelled = case.random.choice(runs)

    async def holders():
        return [run for run in runs if await run.state() == "suspended"]

    while runs:
        found = await case.until(holders, lambda found: len(found) >= min(PLACES, len(runs)))
        case.expect("the holders' positions", [*map(runs.index, found)], [*range(len(runs))][:PLACES])
        runs.remove(run := case.random.choice(found))
        if run is cancelled:
            await case.call(run.cancel, if_repeated=errors.StateRefusal)
            await case.ends_as(run, "cancelled")
        else:
            await case.call(run.signal, "leave", if_repeated=errors.StateRefusal)
            await case.completes(run)


@ff.handler(lock=lambda jobs: jobs[0].case, overlap=Batch(4, within=0.2))
async def collect(jobs: list[Job]) -> list[str]:
    return [job.part for job in jobs]


@feature()
async def batches(case):
    async def submit(part):
        await asyncio.sleep(part * 0.05)
        run = await case.call(ff.submit, collect, [case.job(part)], idempotency_key=f"{case.name}/{part}")
        return run.execution_id, await case.call(run.result)

    by_run = dict(await asyncio.gather(*map(submit, range(DEPOSITS))))
    handled = sorted(str(part) for parts in by_run.values() for part in parts)
    case.expect("the items that the batches handled", handled, [str(part) for part in range(DEPOSITS)])
