"""The outside as handlers see it: services that write every call to the ledger."""

import atexit
import tempfile
from contextvars import ContextVar
from functools import cache

from flowfabric import step
from flowfabric.reruns.branches import current_tries
from flowfabric.testing.simulation.crashes import current_worker
from tests.campaigns.feature_pairs.ledger import Effect, Execution
from tests.support.databases import sessions_of

HOUR = 3_600
QUARTER = 90 * 24 * HOUR
"""A wait that outlasts every trial. Each further day costs a stop of the clock, for the budget's pruning."""
NEVER = "never"
"""The name of a signal that nobody sends."""
LEFT_RUNNING = {"pairs.left_running": "yes"}
"""The tags of a child that is meant to outlive a parent that completes."""
PRICE, RESERVED = 4, 10


tenant, running = ContextVar("tenant"), ContextVar("running")


def name_run(task):
    """A dependency of the whole app."""
    running.set(task.execution_id)


@cache
def database():
    """The sessions of a database that all trials of this process share."""
    folder = tempfile.TemporaryDirectory()
    atexit.register(folder.cleanup)
    return sessions_of(f"{folder.name}/pairs.db")


class Declined(Exception):
    pass


class Connection:
    """A dependency, which cannot be used once it is closed."""

    def __init__(self):
        self.is_open = True
        self.worker = current_worker.get()

    def use(self, function, *args):
        assert self.is_open, "the dependency is closed"
        return function(*args)


class World:
    """The services of one run of a handler.

    Attributes:
        ff: the app, for calls to other runs.
        connection: the handler's dependency.
        part: see ``Effect``.
    """

    def __init__(self, trial, task, ff, job, connection):
        self.ff, self.connection, self.part = ff, connection, job["part"]
        self._trial, self._task, self._worker = trial, task, current_worker.get()
        assert (running.get(), tenant.get(None)) == (task.execution_id, task.tags.get("pairs.tenant"))
        assert tenant.get(None) == ("acme" if job["name"] == "for acme" else None)
        # A debounced run, whose lock is its submitter's key, may begin only during a later life.
        submitter = trial.ledger.executions.get(task.lock) if task.kind == "independent" else None
        first = Execution(task.kind, job["name"], submitter.life if submitter else trial.life)
        generation = task.idempotency_key.rpartition("/")[2]
        self.execution = trial.ledger.executions.setdefault(f"{task.execution_id}/{generation}", first)

    def effect(self, name, **spent):
        """Call a service in a step, and return its receipt. The main handler's calls can be made to fail."""
        if self.execution.kind == "main" and not self._worker.is_dead:
            self._trial.before_call(_steps())
        return self._write(name, spent=spent)

    def flaky(self, name, failures):
        """``effect`` of a service that fails the first calls with each key."""
        self._trial.calls_by_key[key := self._task.step_key] += 1
        if self._trial.calls_by_key[key] <= failures:
            raise ConnectionError(name)
        return self.effect(name)

    def decline(self, name):
        """``effect`` of a service that answers with an error."""
        raise Declined(self.effect(name))

    def notify(self, request):
        self._write(f"mail to {request.person}: {request.question}", is_notification=True)

    async def on_rollback(self, name, through=lambda function, name: function(name)):
        """Register the compensation of an effect."""
        if name not in self.execution.offered:
            self.execution.offered.append(name)
        await self._task.on_rollback(name, through, lambda name: self._write(name, undoes=True), name)
        self.note_registration(name)

    def declared(self, name):
        """Return a declared step that has an effect, and registers its compensation with ``undo=``."""
        if name not in self.execution.offered:
            self.execution.offered.append(name)

        def undo(_receipt, name, **_spent):
            self._write(name, undoes=True)

        return step(name=name, undo=undo)(self.effect)

    def note_registration(self, name):
        self.execution.registered.setdefault(name, self._trial.ledger.position())

    async def on_end(self, name):
        """Register a compensation that also runs after success, and needs the dependency."""

        def release():
            self.execution.endings.add(self._task.ending.state)
            self.connection.use(lambda: self._write(name, undoes=True))

        if name not in self.execution.offered:
            self.execution.offered.append(name)
        self.execution.at_every_end.add(name)
        await self._task.on_end(name, release)
        self.note_registration(name)

    def job(self, name, duration=0, fails=False):
        """The input of another handler: it has two effects, between which it sleeps or fails."""
        return {"name": name, "part": self.part, "duration": duration, "fails": fails}

    def handler(self, kind):
        return self.ff.handlers[kind]

    def join_worker(self):
        """Let a simulated crash reach this thread, which has none of the handler's context variables."""
        current_worker.set(self._worker)

    def _write(self, name, **facts):
        trial, key = self._trial, self._task.step_key
        effect = Effect(trial.ledger.position(), name, key, self.execution, self.part, _steps(), **facts)
        if not self._worker.is_dead:  # a thread outlives a simulated crash, which no real one does
            trial.add_effect(effect, self._task.execution_id, current_tries()[-1].journal_key)
        return effect.receipt


def _steps():
    return tuple(one.journal_key[0].rpartition(" > ")[2] for one in current_tries())
