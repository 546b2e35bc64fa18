"""Running a generated handler through its disturbance and a last re-run, and comparing each run's values.

A value counts once the code behind it has begun a step. So the mere interleaving of independent branches is
not compared, and a step that a crash cuts off may run again. The values that do not depend on timing are
also compared with those of a run on plain asyncio.

A rollback must undo each try of a step with ``undo=`` once, unless that try has raised or lost their worker.
A run that completes must undo those that it has given up, and none that it uses.
"""

import asyncio
import contextvars
import dataclasses
import enum
import functools
import inspect
import random
import re
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager, suppress
from datetime import date
from decimal import Decimal

import anyio

from flowfabric import FlowFabric, SyncTask, Task, errors, step
from flowfabric.contracts import ExplainExecutionArgs, ReadJournalArgs
from flowfabric.reruns.branches import current_branch, is_inside_step
from flowfabric.testing import simulate
from flowfabric.testing.simulation.crashes import current_worker
from tests.campaigns.reruns.reference import TrivialSyncTask, TrivialTask
from tests.support.caches import cache_options
from tests.support.untyped import ROW

HOUR = 3_600
STALLED_S = 45
NUMBER = r"#\d+|, \d+(?=\))"


class Why(enum.Enum):
    FUNDS = 1


@dataclasses.dataclass
class Card:
    ends: date


class Declined(Exception):
    def __init__(self, why, amount, card):
        super().__init__("declined", (1, 2))
        self.why, self.amount, self.card = why, amount, card


class Outage(Exception):
    """No program catches it by name, so it mostly ends the attempt."""


behind = contextvars.ContextVar("behind", default=())
"""The values that the code of this branch has built on."""


class Trial:
    """One program through all its runs.

    Attributes:
        faults: each way in which a run has differed from an earlier one.
    """

    def __init__(self, program, cache="off"):
        self.program, self.cache = program, cache
        self.retries = int(program.disturbance == "retry")
        self.faults = []
        self.binding = {}
        """The values that were seen and built on."""
        self.values = {}
        """The latest value of each call."""
        self.before_outage = self.outage_at = None
        self.returned = set()
        """The steps whose results the handler has had."""
        self.begun = self.moves = self.runs = self.deployments = 0
        self.effects = {}
        """For each try of a step with ``undo=``, how often it was undone, or why it need not be."""
        self.counting = threading.Lock()
        self.is_last_run = False
        self.undone, self.acquired, self.released = [], set(), []
        self.kept = []
        """Coroutines, so that no run has the addresses of the one before, as in another process."""

    def __str__(self):
        return f"{self.program}with the cache {self.cache}\n"

    async def play(self, url="memory://"):
        """Returns the faults."""
        # It stays set, because closing the event loop waits for tasks that ignore their cancellation.
        asyncio.get_running_loop().call_later(STALLED_S, self.print_tasks)
        with cache_options(self.cache, self.program.seed) as options:
            await self.play_with(url, options)
        if not self.faults:
            await self.compare_with_plain_asyncio()
        return self.faults

    def print_tasks(self):
        """Show where a stalled trial waits, before a timeout's cancellation changes that."""
        lines = [f"stalled: {self}"]
        for task in asyncio.all_tasks():
            lines.append(task.get_name())
            awaited = task.get_coro()
            while frame := getattr(awaited, "cr_frame", None):
                lines.append(f"    {frame.f_code.co_filename}:{frame.f_lineno} {frame.f_code.co_name}")
                awaited = awaited.cr_await
        print(*lines, sep="\n", flush=True)

    async def compare_with_plain_asyncio(self):
        plain = Trial(dataclasses.replace(self.program, disturbance="nothing"))
        with plain.running(TrivialSyncTask() if self.program.is_plain else TrivialTask()) as names:
            await (asyncio.to_thread(names["main"], ".") if self.program.is_plain else names["main"]("."))
        for key, expected in list(plain.values.items()):
            shown = self.values.get(key, expected)
            # The numbers say in which order the steps began.
            is_same = re.sub(NUMBER, "", shown) == re.sub(NUMBER, "", expected)
            if not (is_same or key.split()[1] in self.program.timed or "Outage" in shown):
                self.faults.append(f"{key} is {shown}, but {expected} on plain asyncio")

    async def play_with(self, url, options):
        ff = self.app()
        self.loop = asyncio.get_running_loop()
        async with simulate(ff, url=url, **options) as self.sim:
            run = await ff.submit("handler")
            await self.disturb(run)
            if "end" in await self.sim.waits(run):
                await self.run_last_time(run)
            await self.judge(run)

    async def judge(self, run):
        view = await run.view()
        if view.public_state not in ("completed", "cancelled"):
            why = await self.sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
            self.faults.append(f"it is {view.public_state}: {view.failure_reason or why.sentence}")
        await self.judge_effects(run, is_rolled_back=view.public_state == "cancelled")

    async def judge_effects(self, run, *, is_rolled_back):
        journal = await self.sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
        recorded = b"".join(entry.value or b"" for entry in journal.entries)
        for effect, undone in self.effects.items():
            is_excused = type(undone) is str and f'"{effect}"'.encode() not in recorded
            if not (is_excused or undone in ((1,) if is_rolled_back else self.undos_at_completion(effect))):
                self.faults.append(f"the effect {effect} was undone {undone} times")

    def undos_at_completion(self, effect):
        """Return the values of ``effects`` that are right for a try of a run that has completed."""
        kept = (0, "lost their worker")
        if repr(effect) in self.values.get(f". {self.program.source.split()[-1]}", ""):
            return kept
        is_seen = effect.split("#")[0] in self.returned or any(effect in one for one in self.values.values())
        # A failed group undoes nothing, and a retry may take a path that does not reach the step.
        may_stay = is_seen or "that fails" in self.program.source or self.retries
        return (*kept, 1) if may_stay else (1,)

    def step_begins(self, number):
        """Do nothing. Any thread may call this."""

    def lose_worker(self):
        """Excuse the tries whose results the handler has not had, unless they turn out to be recorded."""
        with self.counting:
            for effect, undone in list(self.effects.items()):
                if undone == 0 and effect.split("#")[0] not in self.returned:
                    self.effects[effect] = "lost their worker"

    async def disturb(self, run):
        """Answer one wait after the other, and let time pass, until the handler is at its last wait."""
        sim, chance, moves, answered = self.sim, random.Random(self.program.seed), None, {"end"}
        while moves != self.moves and not self.faults:
            moves = self.moves
            asked = [name for name in await sim.waits(run) if name not in answered]
            if self.program.disturbance == "fresh workers":
                await sim.crash()
            elif self.program.disturbance == "deployments":  # the same code, taken for another release
                self.deployments += 1
                await sim.deploy(self.app())
            if asked:
                name = chance.choice(asked)
                answered.add(name)
                with suppress(errors.InvalidInput, errors.WaitpointNotFound):  # it was cancelled meanwhile
                    is_approval = name in [one.name async for one in sim._app.approvals()]
                    await (run.approve(name, by=name) if is_approval else run.signal(name, name))
                self.moves += 1
            span = HOUR if asked else 3 * HOUR
            await (self.be_late(span) if self.program.disturbance == "late workers" else sim.advance(span))

    async def be_late(self, span):
        """Let time pass without claims. With a cache the worker lives on, so that its handlers catch up."""
        if self.cache == "off":
            await self.sim.outage(span)
        else:
            await self.sim._app.pause_lane("default")
            await self.sim.advance(span)
            await self.sim._app.resume_lane("default")
            await self.sim.settle()

    async def run_last_time(self, run):
        self.is_last_run, runs = True, self.runs
        await self.sim.crash()
        await (run.cancel() if self.program.is_rolled_back else run.signal("end"))
        await self.sim.advance(HOUR)
        if self.acquired - set(self.released) or len(set(self.released)) < len(self.released):
            self.faults.append(f"it has acquired {sorted(self.acquired)}, and released {self.released}")
        assert self.runs > runs, "the handler did not run again"
        if self.program.is_rolled_back and self.undone != [True]:
            self.faults.append(f"the compensation ran {len(self.undone)} times")

    def app(self):
        program = self.program
        ff = FlowFabric(strict="step with a uuid" not in str(program))  # That construct breaks the contract.

        @ff.handler
        async def child(at: str) -> str:
            return at

        @ff.handler
        async def desk(task: Task, at: str) -> None:
            await task.note(at=at)
            got = await task.wait_for_signal("echo")
            await task.reply(got, got.payload)
            return await task.restart(at)

        restarts = len(program.source) % 2  # Half of the programs are the second round of their run.

        async def handler(task: Task, has_restarted: bool = False) -> None:
            if restarts and not has_restarted:
                return await task.restart(True)
            with self.running(task) as names:
                await names["main"](".")
                names["build_on"](".")
                await names["step"]("act")
            if program.is_rolled_back:
                await task.on_rollback("undo", self.undone.append, True)
            await task.wait_for_signal("end")
            return None

        def plain(task: SyncTask, has_restarted: bool = False) -> None:
            if restarts and not has_restarted:
                return task.restart(True)
            with self.running(task) as names:
                names["main"](".")
                names["build_on"](".")
                names["step"]("act")
            if program.is_rolled_back:
                task.on_rollback("undo", self.undone.append, True)
            task.wait_for_signal("end")
            return None

        # The programs wait inside `with` and `try`/`finally`, so they stay in memory only if they opt in.
        options = {"version": program.version, "retries": self.retries, "resident": True}
        ff.handler(plain if program.is_plain else handler, name="handler", **options)
        return ff

    def new_run(self, task):
        return HandlerRun(self, task)

    @contextmanager
    def running(self, task):
        """The globals of one run of the program."""
        self.runs += 1
        run = self.new_run(task)
        used = ("watched", "own", "build_on", "keep", "hours", "mapped")
        names = {**LIBRARIES, "task": task, **{name: getattr(run, name) for name in used}}
        names["step"], names["work"] = (
            (run.plain_step, run.plain_work) if self.program.is_plain else (run.step, run.work)
        )
        names["acquired"], names["released"] = self.acquired, self.released
        exec(self.program.source, names)  # noqa: S102 - generated here
        try:
            yield names
        except Exception:
            if self.before_outage is not None:  # what came behind it may go another way in the retry
                self.binding, self.before_outage = self.before_outage, None
            raise


class HandlerRun:
    """The functions that one run of a program calls."""

    def __init__(self, trial, task):
        self.trial, self.task, self.number, self.seen = trial, task, trial.runs, {}
        self.is_switched = trial.deployments % 2
        self.worker = current_worker.get()  # The threads of the handler's own pools do not inherit it.

    def see(self, key, value):
        trial = self.trial
        trial.moves += 1
        self.seen[key] = shown = repr(value)
        # A branch that has lost may leave a task group with a part of its results, which nothing can use.
        if (branch := current_branch()) is None or not branch.is_stopped:
            trial.values[key] = shown
        if self.number == trial.runs and trial.binding.get(key, shown) != shown:
            trial.faults.append(f"{key} was {trial.binding[key]}, and is {shown} in run {self.number}")
        return value

    def watched(self, function):
        async def call(at):
            return self.see(f"{at} {function.__name__}", await function(at))

        def plain_call(at):
            return self.see(f"{at} {function.__name__}", function(at))

        return functools.wraps(function)(call if inspect.iscoroutinefunction(function) else plain_call)

    def own(self, at, value):
        if value.split("#")[0] != at:
            self.trial.faults.append(f"{at} got the result {value} of another call")
        return value

    def build_on(self, at):
        behind.set((*behind.get(), *(one for one in list(self.seen.items()) if one[0].startswith(at))))

    def keep(self, coroutine):
        self.trial.kept.append(coroutine)
        return coroutine

    def hours(self, at):
        return random.Random(self.trial.program.seed + at).randint(1, 3) * HOUR

    def declared(self):
        """Return the declared step that this run calls here, or None if it uses ``task.step``."""
        program = self.trial.program
        if program.form == "named" or (program.form == "declared" and self.is_switched):
            return None
        if program.form == "undo" and not is_inside_step():
            return self.plain_booking if program.is_plain else self.booking
        return self.plain_declared_work if program.is_plain else self.declared_work

    def mapped(self):
        """Return the function for ``task.map``. A ``def`` runs in threads, also in an async handler."""
        program = self.trial.program
        if program.form == "named":
            return self.plain_work if program.is_plain else self.work
        in_threads = program.is_plain or (program.at_step % 2 and not isinstance(self.task, TrivialTask))
        if program.form == "undo" and not is_inside_step():
            return self.plain_booking if in_threads else self.booking
        return self.plain_declared_work if in_threads else self.declared_work

    def undo(self, result, at, **_):
        undone = self.trial.effects[self.own(at, result)]
        self.trial.effects[result] = undone + 1 if type(undone) is int else 1

    @step(name="work")
    async def declared_work(self, at, **options) -> str:
        return await self.work(at, **options)

    @step(name="work")
    def plain_declared_work(self, at, **options) -> str:
        return self.plain_work(at, **options)

    @step(name="work", undo=undo)
    async def booking(self, at, **options) -> str:
        return await self.work(at, has_undo=True, **options)

    @step(name="work", undo=undo)
    def plain_booking(self, at, **options) -> str:
        return self.plain_work(at, has_undo=True, **options)

    async def step(self, at, **options):
        if self.trial.program.form == "undo" and self.trial.retries:
            # A retry may hold the run back for random arguments of an undo, which break the contract.
            options.pop("noise", None)
        with self.noting_failure(at):
            declared = self.declared()
            value = await (
                declared(at, **options) if declared else self.task.step("work", self.work, at, **options)
            )
        return self.returned(at, value)

    def plain_step(self, at, name="work", **options):
        with self.noting_failure(at):
            if (declared := self.declared()) and name == "work":
                value = declared(at, **options)
            else:
                value = self.task.step(name, declared or self.plain_work, at, **options)
        return self.returned(at, value)

    @contextmanager
    def noting_failure(self, at):
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            self.seen[f"{at} step"] = type(error).__name__
            raise

    def returned(self, at, value):
        self.trial.returned.add(value.split("#")[0])
        return self.see(f"{at} step", self.own(at, value))

    async def work(self, at, *, fails=None, cleanup=False, noise=None, client=None, has_undo=False) -> str:
        number, chance = self.begin(at, has_undo)
        try:
            await asyncio.sleep(chance.choice([0, 0, 1, 3, 6, 10, 20]) / 1000)
        finally:
            if cleanup:
                await asyncio.sleep(0.004)
        if self.is_disturbed(number, "crash"):
            self.trial.lose_worker()
            await self.trial.sim.crash()
        return self.end(at, number, chance, fails)

    def plain_work(self, at, fails=None, has_undo=False) -> str:
        number, chance = self.begin(at, has_undo)
        time.sleep(chance.choice([0, 0, 1, 3, 6, 10, 20]) / 1000)
        if self.is_disturbed(number, "crash"):
            killed = threading.Event()
            trial = self.trial
            trial.loop.call_soon_threadsafe(lambda: (trial.sim._kill(), trial.lose_worker(), killed.set()))
            killed.wait()
        return self.end(at, number, chance, fails)

    def begin(self, at, has_undo):
        trial = self.trial
        trial.moves += 1
        with trial.counting:
            number = trial.begun = trial.begun + 1
            if has_undo:
                # A thread may begin its step just after the crash.
                is_dead = self.worker is not None and self.worker.is_dead
                trial.effects[f"{at}#{number}"] = "lost their worker" if is_dead else 0
        if at in trial.returned or f"{at} step" in trial.binding:
            trial.faults.append(f"step {at} began again in run {self.number}")
        elif trial.is_last_run:
            trial.faults.append(f"step {at} began in the last run")
        trial.binding.update(behind.get())
        trial.step_begins(number)
        return number, random.Random(trial.program.seed + at)

    def is_disturbed(self, number, how):
        program = self.trial.program
        return (number, how) == (program.at_step, program.disturbance) and not self.trial.is_last_run

    def end(self, at, number, chance, fails):
        if (fails or self.is_disturbed(number, "retry")) and f"{at}#{number}" in self.trial.effects:
            self.trial.effects[f"{at}#{number}"] = "raised"
        if self.is_disturbed(number, "retry"):
            self.trial.before_outage, self.trial.outage_at = dict(self.trial.binding), at
            raise Outage
        if fails == "plain":
            raise ValueError(at, number)
        if fails:
            typed = [
                Declined(Why.FUNDS, Decimal("1.50"), Card(date(2030, 1, 1))),
                subprocess.CalledProcessError(number, "make", stderr=b"full"),
                FileNotFoundError(2, "No such file", at),
            ]
            raise chance.choice(typed) from KeyError(number)
        return f"{at}#{number}"


LIBRARIES = {
    "__name__": __name__,
    "ROW": ROW,
    **{one.__name__: one for one in (anyio, asyncio, random, subprocess, threading, time, uuid)},
    **{one.__name__: one for one in (Declined, ThreadPoolExecutor, as_completed)},
}
