"""An app whose functions read carried variables in pool processes."""

from contextvars import ContextVar

from flowfabric import FlowFabric, Task

tenant = ContextVar("tenant")


class Request:
    """A variable that is not a global, so a process finds it through the app."""

    id = ContextVar("request")


ff = FlowFabric("memory://", carry={"app.tenant": tenant, "app.request": Request.id})


def read():
    values = [tenant.get(None), Request.id.get(None)]
    tenant.set("left behind")
    return values


@ff.handler(process=True)
def in_process():
    return read()


@ff.handler
async def step_in_process(task: Task):
    return await task.with_options(process=True).step("read", read)
