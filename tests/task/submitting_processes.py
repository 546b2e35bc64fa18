"""An app whose functions submit runs from pool processes."""

from concurrent.futures import ThreadPoolExecutor

from flowfabric import FlowFabric, Task, sync


def in_process(url: str) -> list[str | None]:
    """Submit from the call and from a thread without its context, and return both runs' tenants."""
    with sync.FlowFabric(url) as ff, ThreadPoolExecutor(1) as pool:
        runs = [ff.submit("nobody"), pool.submit(ff.submit, "nobody").result()]
        return [run.view().tenant for run in runs]


async def step_in_process(task: Task, url: str) -> list[str | None]:
    return await task.with_options(process=True).step("submit", in_process, url)


def app(url):
    ff = FlowFabric(url)
    ff.handler(process=True)(in_process)
    ff.handler(step_in_process)
    return ff
