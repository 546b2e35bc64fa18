"""Children, calls to other runs, and flows."""

from flowfabric import Depends, Fatal, RunFailed, Task, quorum
from tests.campaigns.soak.app import Job, ff, handler, name_run, running, step, tenant
from tests.campaigns.soak.cases import KEPT, feature
from tests.campaigns.soak.tries import check_concurrency, recorded_spans


@handler()
async def double(task: Task, job: Job) -> int:
    return await step(task, f"double {job.part.split()[0]}", 2 * job.number, hold=0.2)


@handler()
async def broken(task: Task, job: Job) -> None:
    raise Fatal("planned")


@handler()
async def parent(task: Task, job: Job) -> list:
    await task.submit(double, Job(job.case, "detached"), detach=True)
    called = await task.call(double, Job(job.case, "called", job.number))
    mapped = await task.map(double, [Job(job.case, f"mapped {n}", n) for n in range(5)], concurrency=2)
    try:
        await task.call(broken, job)
    except RunFailed as error:
        return [called, mapped, "planned" in str(error)]
    return []


def check_children(entries):
    yield from check_concurrency(entries, 2, step="double mapped")
    if not entries.where("finished", part="detached"):
        yield "lost", "the detached child did not finish"


@feature(check=check_children)
async def children(case):
    number = case.random.randrange(100)
    await case.completes(await case.submit(parent, number=number), [2 * number, [0, 2, 4, 6, 8], True])


@handler()
async def scaled(task: Task, job: Job, factor: int, *, offset: int = 0) -> int:
    if factor > 1:
        return await task.call(scaled.bind(Job(job.case, "inner", job.number * factor), 1, offset=offset))
    return await step(task, "add", job.number + offset)


@feature()
async def bound_calls(case):
    call = scaled.bind(case.job("outer", 7), 3, offset=2)
    run = await case.call(ff.submit, call, idempotency_key=case.name)
    await case.completes(case.acknowledge(run), 23)


@handler()
async def of_tenant(task: Task, job: Job, _=Depends(name_run)) -> list:
    await task.sleep(0.2)
    inner = await task.call(of_tenant, Job(job.case, "inner")) if job.number else []
    return [tenant.get(None), running.get() == task.execution_id, *inner]


@feature()
async def carried_values(case):
    without = await case.submit(of_tenant, "without")
    token = tenant.set(case.name)
    run = await case.submit(of_tenant, "outer", 1)
    tenant.reset(token)
    await case.completes(run, [case.name, True] * 2)
    await case.completes(without, [None, True])


@handler()
async def echo(task: Task, job: Job) -> int:
    return (await task.wait_for_signal("number")).payload


@handler()
async def caller(task: Task, job: Job) -> int:
    other = await ff.submit(echo, job, policy=KEPT)
    await other.signal("number", job.number)
    return await other.result()


@feature()
async def other_runs(case):
    number = case.random.randrange(100)
    await case.completes(await case.submit(caller, number=number), number)


@handler()
async def total(task: Task, job: Job) -> int:
    return await step(task, "total", sum((await task.inputs(int)).values()))


def check_flows(entries):
    [(joined, _)] = recorded_spans(entries, step="total", part="all")
    if joined < max(end for _, end in recorded_spans(entries, step="double source")):
        yield "result", "a join began before its upstream members had ended"
    if entries.where("ran", part="skipped"):
        yield "result", "a member ran after its upstream member had failed"


@feature(check=check_flows)
async def flows(case):
    flow = ff.flow("soak")

    def add(member, name, number=0, **options):
        return flow.add(member, case.job(name, number), name=name, policy=KEPT, **options)

    sources = [add(double, f"source {n}", n) for n in (1, 2, 3)]
    everything, failure = add(total, "all", after=sources), add(broken, "broken")
    skipped, loser = add(total, "skipped", after=failure), add(echo, "loser")
    add(total, "last", after=quorum(2, [everything, sources[0], skipped, loser]))
    run = await case.call(ff.submit_flow, flow, idempotency_key=case.name)
    members = {
        name: case.acknowledge(run.member(name)) for name in ("all", "last", "loser", "broken", "skipped")
    }
    case.expect("the flow's result", await case.call(run.result), {"last": 14})
    await case.completes(members["all"], 12)
    await case.ends_as(members["loser"], "cancelled")
    for name in ("broken", "skipped"):  # the join cancels them if it is decided before they end
        state, _ = await case.outcome(members[name])
        case.expect(f"the end of {name}", state in ("cancelled", {"broken": "failed"}.get(name, name)), True)
