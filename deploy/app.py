"""The app that the Compose file's worker runs. Replace it with yours."""

from flowfabric import FlowFabric

ff = FlowFabric()


@ff.handler
async def greet(name: str) -> str:
    return f"Hello, {name}"
