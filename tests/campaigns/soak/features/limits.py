"""Budgets, limits, quotas, lanes and capabilities."""

import asyncio

from flowfabric import Task, errors
from tests.campaigns.soak.app import Job, ff, handler, record, step
from tests.campaigns.soak.cases import feature
from tests.campaigns.soak.deployment import WORKERS
from tests.campaigns.soak.tries import CLOCK_SLACK_S, check_concurrency, check_held

HARD, RESERVED, PRICE = 100, 30, 29
"""Three calls fit. No sum of them is exactly the limit, at which attached work would not be claimed."""
AT_ONCE, PER_WINDOW, WINDOW_S = 2, 2, 2
WIDE = 4


@ff.on_start
async def declare() -> None:
    await ff.create_quota("places", max_concurrent=AT_ONCE)
    await ff.create_quota("rate", max_requests=PER_WINDOW, per=WINDOW_S)


@handler()
async def spender(task: Task, job: Job) -> str:
    async def pay():
        async with task.reserve(tokens=RESERVED) as reservation:
            record(task, "paid", amount=PRICE)
            await asyncio.sleep(0.3)
            reservation.settle(tokens=PRICE)

    try:
        return await step(task, "pay", "paid", action=pay)
    except errors.BudgetExceeded:
        return "refused"


def check_spending(entries):
    """Every payment counts, also that of a worker which died or lost its lease afterwards."""
    payments, raised = entries.where("paid"), entries.where("releasing")
    if (paid := sum(one.amount for one in payments if not raised or one.at < raised[0].at)) > HARD:
        yield "limit", f"{paid} tokens were paid under a limit of {HARD}"
    for status in entries.where("usage"):
        if status.tokens < (paid := sum(payments.values("amount"))):
            yield "lost", f"the budget counts {status.tokens} of {paid} paid tokens"
        if not raised and status.tokens > HARD:
            yield "limit", f"the budget counts {status.tokens} tokens under a limit of {HARD}"
    for refusal in entries.where("finished", result="refused"):
        # Any other try may have held a reservation, also one that gave it back without paying.
        if sum(one.at < refusal.at for one in entries.where("began", step="pay")) * RESERVED <= HARD:
            yield "result", "a reservation was refused although it fitted"


async def spend(case, hard, **options):
    budget = await case.call(ff.create_budget, case.name, hard={"tokens": hard}, **options)
    return budget, await asyncio.gather(*(case.submit(spender, n, budgets=[case.name]) for n in range(6)))


@feature(check=check_spending)
async def budgets(case):
    budget, runs = await spend(case, HARD)
    for run in runs:
        await case.ends_as(run, "completed")
    case.record("usage", tokens=(await case.call(budget.status)).usage["tokens"])


@feature(check=check_spending)
async def pausing_budgets(case):
    budget, runs = await spend(case, HARD, on_hard_limit="pause")
    await case.until(budget.status, lambda status: status.usage.get("tokens", 0) + RESERVED > HARD)
    await asyncio.sleep(1)
    case.record("releasing")
    await case.call(budget.change_limits, hard={"tokens": 100 * HARD})
    for run in runs:
        await case.completes(run, "paid")
    case.record("usage", tokens=(await case.call(budget.status)).usage["tokens"])


@handler(limits={"tokens": HARD})
async def patron(task: Task, job: Job) -> bool:
    return "refused" in await task.map(spender, [Job(job.case, str(part)) for part in range(5)])


@feature(check=check_spending)
async def tree_limits(case):
    await case.completes(await case.submit(patron), True)


@handler()
async def occupant(task: Task, job: Job) -> None:
    await step(task, "occupy", hold=0.4)


async def submit_under_quota(case, quota, count):
    options = {"quota": quota, "quota_key": case.name}
    for run in await asyncio.gather(*(case.submit(occupant, part, **options) for part in range(count))):
        await case.completes(run)


def check_places(entries):
    return check_concurrency(entries, AT_ONCE, step="occupy")


@feature(check=check_places)
async def concurrency_quotas(case):
    await submit_under_quota(case, "places", 6)


@feature(check=lambda entries: check_concurrency(entries, WIDE, step="occupy"))
async def wide_quotas(case):
    """Only a quota without keys is split into shares."""
    await case.call(ff.create_quota, case.name, max_concurrent=WIDE, max_requests=4 * WIDE, per=WINDOW_S)
    for run in await asyncio.gather(*(case.submit(occupant, n, quota=case.name) for n in range(2 * WIDE))):
        await case.completes(run)


def check_rate(entries):
    """A handler may start long after its admission, but no admission comes before the case has begun."""
    for number, [first, *_] in enumerate(entries.where("ran").by("execution").values()):
        if (waited := first.at - entries[0].at) < number // PER_WINDOW * WINDOW_S - CLOCK_SLACK_S:
            yield "limit", f"{number + 1} runs began in {waited:.3f} s, at {PER_WINDOW} in {WINDOW_S} s"


@feature(check=check_rate)
async def rate_quotas(case):
    await submit_under_quota(case, "rate", 5)


def check_workers(entries, is_fit):
    if unfit := {role for role in entries.where("ran").values("role") if not is_fit(WORKERS[role])}:
        yield "limit", f"it ran on {sorted(unfit)}, which may not claim it"


def check_lanes(entries):
    yield from check_held(entries, "occupy")
    yield from check_workers(entries, lambda worker: entries[0].role in worker.lanes)


@feature(check=check_lanes)
async def lanes(case):
    """Each client has a lane of its name."""
    await case.call(ff.pause_lane, case.client)
    run = await case.submit(occupant, lane=case.client)
    await asyncio.sleep(1.5)
    case.record("releasing")
    await case.call(ff.drain_lane, case.client)
    await case.expect_refusal(errors.LaneClosed, ff.submit, occupant, case.job("refused"), lane=case.client)
    await case.completes(run)
    await case.call(ff.resume_lane, case.client)


@handler(capabilities=["gpu"])
async def render(task: Task, job: Job) -> None:
    await step(task, "render")
    await task.sleep(0.1)


@feature(check=lambda entries: check_workers(entries, lambda worker: "gpu" in worker.capabilities))
async def capabilities(case):
    await case.completes(await case.submit(render))
