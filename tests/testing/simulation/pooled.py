"""An app whose pool process submits work, as a module that the process can import."""

from flowfabric import Task, sync

ff = sync.FlowFabric("sqlite:///real.db")


@ff.handler
def mail() -> None:
    pass


def render() -> None:
    with ff:
        ff.submit(mail)


@ff.handler(retries=0)
async def report(task: Task) -> None:
    await task.with_options(process=True).step("render", render)
