import os

import boto3  # noqa: F401 - like most of a project's imports, this task does not need it
import numpy as np
import pandas as pd
from celery import shared_task, signals
from django.conf import settings

from bench.systems.marks import mark


@shared_task(name="job")
def job(number: int) -> int:
    total = int(pd.Series(np.arange(100) + number).sum())
    mark("pid", os.getpid(), settings.MARKS)
    mark("job", number, settings.MARKS)
    return total


@signals.worker_ready.connect
def mark_ready(**_details) -> None:
    mark("ready", path=settings.MARKS)
