"""What the tests of the process pool run in other processes."""

import os
import threading
import time
from pathlib import Path

from flowfabric import FlowFabric

app = FlowFabric("memory://")


class TooLarge(Exception):
    def __init__(self, *, pixels):
        super().__init__(f"{pixels} pixels")
        self.pixels = pixels
        self.lock = threading.Lock()


def refuse():
    raise TooLarge(pixels=9)


def hang(path):
    Path(path).write_text(str(os.getpid()))
    time.sleep(100)


@app.handler(process=True, retries=1)
def die_once(path: str) -> int:
    if not Path(path).exists():
        Path(path).touch()
        os.kill(os.getpid(), 9)
    return os.getpid()
