"""The app of the deployment walk-through. Its one handler can be made to fail and to take long."""

from pathlib import Path

from flowfabric import Fatal, FlowFabric

ff = FlowFabric()  # the store comes from the worker's settings


@ff.handler(retries=3)
def count_lines(path: str) -> int:
    try:
        with Path(path).open("rb") as file:
            return sum(1 for _ in file)
    except FileNotFoundError as error:
        raise Fatal(f"{path} does not exist") from error
