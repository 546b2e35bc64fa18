"""The Celery app that both Celery's worker and FlowFabric's run."""

import os

from celery import Celery

from bench.systems import handle

for name in [name for name in os.environ if name.startswith("CELERY_")]:
    del os.environ[name]  # These override the settings, and may name a developer's own broker.

app = Celery("bench", broker="memory://")
job = app.task(handle, name="job")
