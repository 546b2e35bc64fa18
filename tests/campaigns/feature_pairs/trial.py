"""Playing one case in a simulation: the outside answers in rounds, and disturbances hit their moments."""

import asyncio
import inspect
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from flowfabric import Fatal, errors
from flowfabric.audit import audit
from flowfabric.client.runs import ENDED
from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.contracts.streams import AppendFrameArgs
from flowfabric.core.journal.roles import Role
from flowfabric.core.registry import RULES
from flowfabric.task.journal.entries import attachment_key
from flowfabric.testing import Simulation, Stuck
from flowfabric.testing.simulation.answers import open_waits
from tests.campaigns.feature_pairs.handlers import BUDGET, GATE, deployment
from tests.campaigns.feature_pairs.ledger import Ledger, Life
from tests.campaigns.feature_pairs.world import HOUR, LEFT_RUNNING, NEVER
from tests.support.caches import cache_options
from tests.support.simulations import START

PHASES = ("before", "inside", "after", "gate", "last")
LIMITS = {"tokens": 1_000, "cents": 1_000}
PATIENCE = 2
"""An operator's measure is lifted after so many rounds in which nothing has moved."""
IDLE_ROUNDS_MAX = 12
ROUNDS_MAX = 200


@dataclass(frozen=True)
class Moment:
    """The n-th moment of its kind in a trial; see ``disturbances.py``."""

    kind: str
    number: int
    phase: str
    what: str = ""
    steps: tuple[str, ...] = ()

    def __str__(self):
        return f"{self.kind} {self.number} ({self.phase}: {self.what or ' > '.join(self.steps) or '-'})"


class Trial:
    """One case on one store.

    Attributes:
        life: the one that is being driven; ``run`` is its run.
        parked: lives that wait at their gates meanwhile, with their runs.
        moments: all that have passed.
        pending: the disturbances whose moments have not come.
        at_gate: what to do in place of answering the gate, one thing each time.
        at_end: what to do with the trial when a life has ended.
        refused_steps: the step that fails for good in this life, with those around it.
    """

    def __init__(self, case):
        self.case, self.ledger = case, Ledger()
        self.compensates = not any(one.keeps_journal for one, _ in case.disturbances)
        self.version, self.fits = 1, True
        self.moments, self.pending = [], list(case.disturbances)
        self.parked, self.at_gate, self.at_end = [], [], []
        self.connections, self.calls_by_key, self.first_calls = [], Counter(), {}
        self._counts = Counter()
        self._acts = []
        self._measures = []
        self._unrecorded = {}
        self._is_cutting_off = self._has_frames = False
        self.begin(Life("the run"))

    async def play(self, url="memory://", simulation=Simulation, cache="off"):
        """Drive all runs to their ends, and fill the ledger."""
        with ExitStack() as self._deployments:
            self.ff = self._deployments.enter_context(deployment(self))
            options = self._deployments.enter_context(cache_options(cache, str(self.case)))
            async with simulation(self.ff, url=url, now=START, **options) as self.sim:
                budget = await self.ff.create_budget(BUDGET, hard=LIMITS, on_hard_limit="pause")
                self.sim._activity.on_worker_command = self._on_command
                self.run = await self.ff.submit("main", {"name": "main", "part": 0})
                has_ended = await self._drive()
                self.sim._activity.on_worker_command = self._note_command
                if has_ended:
                    await self._let_others_end()
                if cache != "off":  # a cancelled handler that has opted in holds its connection until evicted
                    self.sim._worker.worker._runner.cache.close()
                    await self.sim.settle()
                ledger, status = self.ledger, await budget.status()
                ledger.usage, ledger.reserved = status.usage, status.reserved
                ledger.unclosed = sum(one.is_open and not one.worker.is_dead for one in self.connections)
                ledger.still_open += [f"the approval {one.name!r}" async for one in self.ff.approvals()]
                ledger.violations = [str(one) for one in (await audit(self.sim.engine)).violations]
        return self

    async def _drive(self):
        """Play rounds until every life has ended. Returns False if one does not."""
        idle, is_disturbed = 0, False
        for _ in range(ROUNDS_MAX):
            await self._rest()
            if await self.run.state() in ENDED:
                if not await self._end_life():
                    return True
                continue
            names = {name for name, _ in await open_waits(self.sim.engine, self.run.execution_id)} - {NEVER}
            if not is_disturbed and self._pass("rest", ", ".join(sorted(names))):
                is_disturbed = True
                continue
            is_disturbed, effects = False, len(self.ledger.effects)
            if GATE in names and self.at_gate:
                await self.at_gate.pop(0)()
                continue
            if GATE not in names:
                await self.sim.advance(HOUR)
            await self._answer(names)
            idle = 0 if names or len(self.ledger.effects) > effects else idle + 1
            if idle >= PATIENCE:
                await self.lift_measures()
            if idle >= IDLE_ROUNDS_MAX:
                break
        self.ledger.still_open.append(await self.sim._why_stuck(f"execution/{self.run.execution_id}"))
        return False

    async def _rest(self):
        """Wait until the disturbances have acted, and all runs wait."""
        while True:
            while self._acts:
                await self._acts.pop(0)
            await self.sim.settle()
            if not self._acts:
                break
        self._is_cutting_off = False
        for measure in self._measures:
            measure.setdefault("since", self.ledger.position())

    async def _answer(self, names):
        """Each answer is unique, so that one which arrives twice or at another wait shows."""
        if not names:
            return
        run = self.run
        approvals = {
            one.name: one async for one in self.ff.approvals() if one.execution_id == run.execution_id
        }
        for name in sorted(names):
            # A cancellation may have overtaken the answer.
            with suppress(errors.ExecutionNotActive, errors.WaitpointNotFound):
                if name in approvals:
                    for person in approvals[name].missing[
                        : approvals[name].quorum - len(approvals[name].answers)
                    ]:
                        await run.approve(name, by=person, comment=f"{person}<{self.ledger.position()}>")
                else:
                    await run.signal(name, f"{name}<{self.ledger.position()}>")

    async def _end_life(self):
        """Read how the life has ended, and choose the next one. Returns whether there is one."""
        life, run, ledger = self.life, self.run, self.ledger
        view = await run.view()
        life.state, life.reason, life.notes = view.public_state, view.failure_reason, await run.notes()
        await self.read_states()
        children = {one.execution_id async for one in self.ff.runs(kind="child", state="open")}
        children -= {key.rpartition("/")[0] for key, one in ledger.executions.items() if one.life is not life}
        if life.state == "completed":
            life.result = run.result_of(view)
            children -= {one.execution_id async for one in self.ff.runs(tags=LEFT_RUNNING)}
        else:
            life.was_stopped = True
        life.left_open += [f"the child {one}" for one in children]
        life.left_open += [name for name, _ in await open_waits(self.sim.engine, run.execution_id)]
        if self._has_frames:
            life.frames = [frame.payload.decode() async for frame in run.stream()]
        self.refused_steps = None
        if self.at_end:
            await self.at_end.pop(0)(self)
            return True
        await self.lift_measures()
        if (self.pending or self.parked) and await self.ff.runs(state="open").count() > len(self.parked):
            await self.sim.advance(2 * HOUR)  # a run belongs to the life in which it first works
        if self._pass("end", life.state):
            return True
        if not self.parked:
            return False
        (self.life, self.run), self.phase = self.parked.pop(), "gate"
        return True

    async def _let_others_end(self):
        if await self.ff.runs(state="open").count():
            await self.sim.advance(12 * HOUR)
        await self.read_states()
        for run in [run async for run in self.ff.runs(state="open")]:
            try:
                await run.wait()
            except Stuck as stuck:
                self.ledger.still_open.append(str(stuck))
            await self.read_states()

    # What handlers tell it

    def reach(self, phase):
        self.phase = max(self.phase, phase, key=PHASES.index)

    def before_call(self, steps):
        for step in steps:
            self.first_calls.setdefault((self.life, step), self.ledger.position())
        self._pass("call", steps=steps)
        if steps == self.refused_steps:
            self.fail_call(Fatal("the service refuses"))

    def add_effect(self, effect, execution_id, place):
        effect.is_cut_off = self._is_cutting_off
        self.ledger.effects.append(effect)
        self._unrecorded[execution_id, *place] = effect
        self._unrecorded[execution_id, attachment_key(place, Role.FAILURE, 0)[0]] = effect

    # What disturbances do with it

    def begin(self, life):
        self.life, self.phase, self.refused_steps = life, PHASES[0], None
        self.ledger.lives.append(life)

    def fail_call(self, error):
        if any(feature.cancels_steps for feature in self.case.features):
            self._cut_off()
        raise error

    async def cancel(self, rollback=True):
        life = self.life
        self._cut_off()
        with suppress(errors.ExecutionNotActive):  # it has completed first
            await self.run.cancel(rollback=rollback)
            view = await self.run.view()
            is_fixed = view.public_state == "completed" or (
                view.rollback and view.rollback.outcome == "success"
            )
            life.due = "completed" if is_fixed and self.ledger.main_of(life).at_every_end else "cancelled"
            life.rolls_back = rollback

    async def deploy(self, fits):
        self.version, self.fits = self.version + 1, fits
        await self.sim.deploy(self._deployments.enter_context(deployment(self, self.version, fits)))

    def take_measure(self, lift, holds_back=""):
        """Have a measure lifted later. From the next rest until then, it may have to hold the run back."""
        self._measures.append({"lift": lift, "holds_back": holds_back})

    async def lift_measures(self):
        measures, self._measures, now = self._measures, [], self.ledger.position()
        for measure in measures:
            if measure["holds_back"]:
                self.ledger.holds.append((measure["holds_back"], measure.get("since", now), now))
            await measure["lift"]()
        if measures:
            await self.sim.settle()

    async def read_states(self):
        latest = {key.rpartition("/")[0]: one for key, one in self.ledger.executions.items()}
        for execution_id, execution in latest.items():
            with suppress(errors.ExecutionNotFound):
                execution.state = await self.ff.run(execution_id).state()

    def _cut_off(self):
        """A handler learns of a cancellation a little later, and may begin steps until then."""
        self.ledger.interrupt()
        self._is_cutting_off = True

    # Moments

    def _note_command(self, command, is_done):
        if is_done and isinstance(command, RecordStepArgs):
            place = command.execution_id, command.name, command.ordinal
            effect = self._unrecorded.pop(place, None) or self._unrecorded.pop(place[:2], None)
            if effect is not None:
                effect.recorded_at = self.ledger.position()
        self._has_frames |= isinstance(command, AppendFrameArgs)

    def _on_command(self, command, is_done):
        self._note_command(command, is_done)
        name, rule = type(command).__name__.removesuffix("Args"), RULES.get(type(command))
        if not ((rule and rule.is_query) or name.startswith(_NO_MOMENT) or self.sim._worker.is_dead):
            what = f"{'after' if is_done else 'before'} {name} {getattr(command, 'name', '')}"
            self._pass("command", what.strip())

    def _pass(self, kind, what="", steps=()):
        """Let the disturbances of this moment act. Returns whether there were any."""
        moment = Moment(kind, self._counts[kind], self.phase, what, steps)
        self._counts[kind] += 1
        self.moments.append(moment)
        due = [one for one in self.pending if (one[1].kind, one[1].number) == (kind, moment.number)]
        # Threads and real stores vary the order, so a moment may have another phase than when it was chosen.
        due = [one for one in due if moment.phase in one[0].phases]
        for one in due:
            self.pending.remove(one)
            if inspect.iscoroutine(act := one[0].act(self, moment)):
                self._acts.append(self.sim._context.copy().run(asyncio.create_task, act))
        return bool(due)


_NO_MOMENT = ("Read", "List", "ServerTime", "Claim", "Renew", "Register", "Deregister", "Heartbeat")
"""Commands that only read, or that a worker sends on its own behalf."""
