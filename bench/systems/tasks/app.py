"""The Celery app that both Celery's worker and FlowFabric's run."""

import os
import time

from celery import Celery

from bench.systems import handle

for name in [name for name in os.environ if name.startswith("CELERY_")]:
    del os.environ[name]  # These override the settings, and may name a developer's own broker.

app = Celery("bench", broker="memory://")
app.task(handle, name="job")


def _add_napping(name: str, seconds: float) -> None:
    @app.task(name=name)
    def nap(text: str) -> str:
        result = handle(text)
        time.sleep(seconds)
        return result


_add_napping("10ms", 0.01)
_add_napping("100ms", 0.1)
