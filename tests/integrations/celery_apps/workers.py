"""A Celery application under `flowfabric worker`, whose task `evaluate` reports facts of its process."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager

import psutil

from tests.support.polling import block_until

APP = """
import json, os, sys, time
from pathlib import Path
from celery import Celery, signals
from flowfabric.integrations.celery import attach
from flowfabric.sync import FlowFabric

app, ff = Celery("shop", broker="memory://"), FlowFabric("sqlite:///work.db")
app.conf.update(worker_concurrency=2)
IMPORTED_IN, OPTIONS = os.getpid(), {}

@app.task(name="evaluate", bind=True)
def evaluate(self, code):
    value = eval(code)
    with open("answers", "a") as answers:
        answers.write(json.dumps([self.request.id, value]) + "\\n")

@signals.worker_ready.connect
def ready(**_):
    Path("ready").write_text(str(os.getpid()))
"""
COMMAND = (sys.executable, "-m", "flowfabric", "worker", "shop:ff")


class Worker:
    def __init__(self, folder, process, app, ff):
        self.folder, self.process, self.app, self.ff = folder, process, app, ff

    def send(self, code, **options):
        return self.app.send_task("evaluate", [code], **options).id

    def answer(self, task_id):
        def found():
            lines = (self.folder / "answers").read_text().split("\n")[:-1]
            return [answer for answer in map(json.loads, lines) if answer[0] == task_id]

        return block_until(found)[0][1]

    def ask(self, code, **options):
        return self.answer(self.send(code, **options))

    def log(self):
        return (self.folder / "worker.log").read_text()

    def descendants(self):
        return psutil.Process(self.process.pid).children(recursive=True)

    def stop(self):
        self.process.terminate()
        return self.process.wait(60)


@contextmanager
def worker(folder, code="", command=COMMAND, **variables):
    """Run a worker of `APP`, in which `code` comes before the call of `attach`."""
    from celery import Celery

    from flowfabric.integrations.celery import attach
    from flowfabric.sync import FlowFabric

    (folder / "shop.py").write_text(f"{APP}\n{code}\nattach(app, ff, **OPTIONS)\n")
    (folder / "answers").touch()
    app = Celery("shop", broker="memory://", set_as_current=False)
    with (folder / "worker.log").open("w") as log, FlowFabric(f"sqlite:///{folder}/work.db") as ff:
        attach(app, ff)
        process = subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=log, stderr=log)
        try:
            block_until(lambda: (folder / "ready").exists() or process.poll() is not None, timeout_s=60)
            assert process.poll() is None, (folder / "worker.log").read_text()
            yield Worker(folder, process, app, ff)
        finally:
            process.kill()
            process.wait()


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
