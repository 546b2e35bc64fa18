"""A flow that another program builds: ``plan.py town harbour archive | flowfabric flow submit -``."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

from flowfabric import FlowFabric, Task, step

ff = FlowFabric()


@ff.handler
async def read(task: Task, source: str) -> str:
    if source == "archive":
        await task.sleep(3_600)  # two sources are enough, so this one is cancelled
    return f"news of the {source}"


@ff.handler
async def weather() -> str:
    return "sunny"


@ff.handler
async def digest(task: Task) -> list[str]:
    return sorted((await task.inputs(str)).values())


@step
async def mail(reader: str, text: str) -> None:
    print(f"Dear {reader}: {text}")


@ff.handler
async def send(task: Task, reader: str) -> None:
    parts = await task.inputs()
    await mail(reader, f"{', '.join(parts['digest'])}; it is {parts['weather']}.")


def plan_and_submit(*sources: str) -> str:
    plan = subprocess.check_output([sys.executable, Path(__file__).with_name("plan.py"), *sources])
    submit = [sys.executable, "-m", "flowfabric", "flow", "submit", "-", "--json"]
    return json.loads(subprocess.check_output(submit, input=plan))["flow_id"]


async def main() -> None:
    async with ff, ff.worker():
        run = ff.flow_run(await asyncio.to_thread(plan_and_submit, "town", "harbour", "archive"))
        await run.wait()
        print("Members:", *sorted([member.public_state async for member in run.members()]))


if __name__ == "__main__":
    asyncio.run(main())
