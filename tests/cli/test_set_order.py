"""Handlers that stop half-way through a set continue it correctly in another worker process."""

from pathlib import Path

import pytest

from flowfabric import sync
from tests.support.polling import block_until

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime, pytest.mark.slow]

APP = """
import dataclasses, enum, time, types
from flowfabric import FlowFabric, Task

ff = FlowFabric()
NAMES = [f"user{number}" for number in range(12)]
User = enum.Enum("User", NAMES)

@dataclasses.dataclass(frozen=True)
class Mail:
    name: str

def find() -> set[str]:
    return set(NAMES)

def find_records() -> set[Mail]:
    return set(map(Mail, NAMES))

def send(shape, items, now):
    with open(shape, "a") as file:
        for item in items:
            print(item[0] if isinstance(item, tuple) else getattr(item, "name", item), file=file)

async def mail(task: Task, shape: str) -> None:
    found, records = await task.step("find", find), await task.step("records", find_records)
    items = list({
        "one_by_one": found,
        "received": found,
        "in_dataclass": map(Mail, found),
        "in_object": [types.SimpleNamespace(name=name) for name in found],
        "records": records,
        "built": set(NAMES),
        "difference": {*NAMES, "x"} - {"x"},
        "enums": set(User),
        "tuples": {(name, 1) for name in NAMES},
        "sorted": sorted(found),
        "with_clock": sorted(found),
    }[shape])
    size = 1 if shape == "one_by_one" else 3
    for first in range(0, 12, size):
        if first == 6:
            await task.wait_for_signal("go")
        now = shape == "with_clock" and time.time()
        await task.step("send", send, shape, items[first : first + size], now)

ff.handler(mail)
ff.handler(mail, name="lenient", strict=False)

@ff.handler(process=True)
def order_in_pool() -> list[str]:
    return list(set(NAMES))
"""
SHAPES = (
    *("one_by_one", "received", "in_dataclass", "in_object", "records", "built", "difference", "enums"),
    *("tuples", "sorted", "with_clock"),
)


def test_every_item_of_a_set_is_sent_once_across_two_workers(shell, start_worker, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    Path("cli_app.py").write_text(APP)
    first = start_worker("--processes", "1")
    with sync.FlowFabric(shell.url) as ff:
        runs = [ff.submit("lenient" if shape == "with_clock" else "mail", shape) for shape in SHAPES]
        block_until(lambda: all(run.state() == "suspended" for run in runs))
        assert first.stop() == 0
        start_worker("--processes", "1")
        for run in runs:
            run.signal("go")
            run.result(60)
        order_in_pool = ff.submit("order_in_pool").result(60)
    sent = {shape: sorted(Path(shape).read_text().split()) for shape in SHAPES}
    assert sent == dict.fromkeys(SHAPES, sorted(f"user{number}" for number in range(12)))
    assert order_in_pool == Path("built").read_text().split()
