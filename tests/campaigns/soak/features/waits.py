"""Sleeps, delays, deadlines, signals and approvals."""

import asyncio

from flowfabric import ApprovalRequest, SignalTimeout, SyncTask, Task, errors
from tests.campaigns.soak.app import Job, ff, handler, plain_step, record, step
from tests.campaigns.soak.cases import feature
from tests.campaigns.soak.tries import CLOCK_SLACK_S, recorded_spans

DELAY_S, SLEEP_S = 1, 2


@handler()
async def sleeper(task: Task, job: Job) -> str:
    await step(task, "before")
    await task.sleep(SLEEP_S)
    return await step(task, "after", "awake")


def check_sleeps(entries):
    [(_, asleep)], [(awake, _)] = (recorded_spans(entries, step=name) for name in ("before", "after"))
    if awake - asleep < SLEEP_S - CLOCK_SLACK_S:
        yield "limit", f"a sleep of {SLEEP_S} s took {awake - asleep:.3f} s"
    if (delay := entries.where("ran")[0].at - entries[0].at) < DELAY_S - CLOCK_SLACK_S:
        yield "limit", f"a delay of {DELAY_S} s took {delay:.3f} s"


@feature(check=check_sleeps)
async def sleeps(case):
    await case.completes(await case.submit(sleeper, delay=DELAY_S), "awake")


@handler(deadline=2)
async def overdue(task: Task, job: Job) -> None:
    await task.wait_for_signal("never")


@handler()
async def impatient(task: Task, job: Job) -> str:
    try:
        await task.wait_for_signal("never", timeout=1)
    except SignalTimeout:
        return await step(task, "give up", "timed out")
    return "signalled"


@feature()
async def deadlines(case):
    late, waiting = await case.submit(overdue, "deadline"), await case.submit(impatient, "timeout")
    await case.ends_as(late, "expired")
    await case.completes(waiting, "timed out")


TURNS = 30
"""Each turn writes at least two journal entries, so the later turns are those of a long run."""


@handler()
async def talker(task: Task, job: Job) -> list[int]:
    heard = []
    for turn in range(TURNS):
        number = (await task.wait_for_signal("say", payload_type=int)).payload
        heard.append(await step(task, f"reply {turn}", number))
        if turn % 10 == 9:
            await task.sleep(0.2)
    return heard


@handler()
def plain_talker(task: SyncTask, job: Job) -> list[int]:
    heard = []
    for turn in range(TURNS):
        number = task.wait_for_signal("say", payload_type=int).payload
        heard.append(plain_step(task, f"reply {turn}", number))
        if turn % 10 == 9:
            task.sleep(0.2)
    return heard


@feature()
async def long_conversation(case):
    await converse(case, talker)


@feature()
async def long_plain_conversation(case):
    await converse(case, plain_talker)


async def converse(case, partner):
    """The handler stays in memory between turns, until its worker dies or another worker takes a turn."""
    run, numbers = await case.submit(partner), case.random.sample(range(1, 1_000), TURNS)
    for number in numbers:
        await case.call(run.signal, "say", number, idempotency_key=str(number))
        await asyncio.sleep(case.random.choice([0, 0.1, 0.2]))
    await case.completes(run, numbers)


@handler(signals={"number": int})
async def collector(task: Task, job: Job) -> list[int]:
    numbers = []
    while number := (await task.wait_for_signal("number", payload_type=int)).payload:
        numbers.append(await step(task, f"collect {len(numbers)}", number))
    return numbers


@feature()
async def signals(case):
    """Each signal is sent twice, early or late, and must arrive once and in order."""
    run, numbers = await case.submit(collector), case.random.sample(range(1, 1_000), 4)
    for number in [*numbers, 0]:
        await case.call(run.signal, "number", number, idempotency_key=str(number))
        again = await case.call(run.signal, "number", number, idempotency_key=str(number))
        case.expect("the answer to a repeated signal", type(again).__name__, "SignalDuplicate")
        await asyncio.sleep(case.random.choice([0, 0.5]))
    await case.completes(run, numbers)


@handler()
async def asking(task: Task, job: Job) -> list:
    async def notify(request: ApprovalRequest) -> None:
        record(task, "notified", person=request.person)

    people = [f"{job.case} {name}" for name in "abc"]
    decision = await task.wait_for_approval("release", question="Ship?", of=people, quorum=2, notify=notify)
    return await step(task, "act", [decision.approved, [answer.by for answer in decision.answers]])


def check_approvals(entries):
    """The first answer may come before its person's notification, but the run waits for the two others."""
    if len(notified := entries.where("notified").by("person")) < 2:
        yield "lost", f"only {sorted(notified)} were notified"


def refund(cents: int) -> None:
    """The function whose call is approved."""


@handler()
async def refunding(task: Task, job: Job) -> dict:
    return await task.approve_call(refund, {"cents": 999}, of=[job.case], editable=True)


@feature()
async def edited_calls(case):
    run = await case.submit(refunding)

    async def inbox():
        return [approval async for approval in ff.approvals(of=case.name)]

    await case.until(inbox)
    decided = errors.WaitpointNotFound, errors.WaitpointClosed, errors.ExecutionNotActive
    await case.call(run.approve, "refund", by=case.name, arguments={"cents": 5}, if_repeated=decided)
    await case.completes(run, {"cents": 5})


@feature(check=check_approvals)
async def approvals(case):
    run, approved = await case.submit(asking), case.random.random() < 0.7
    first, second = (f"{case.name} {name}" for name in case.random.sample("abc", 2))

    async def inbox():
        return [approval async for approval in ff.approvals(of=first)]

    await case.until(inbox)
    await case.expect_refusal(errors.Unauthorized, run.approve, "release", by="outsider")
    await case.call(run.approve, "release", by=first)
    await case.until(run.state, lambda state: state == "suspended")
    decided = errors.WaitpointNotFound, errors.WaitpointClosed, errors.ExecutionNotActive
    await case.call(run.approve if approved else run.refuse, "release", by=second, if_repeated=decided)
    await case.completes(run, [approved, [first, second]])
