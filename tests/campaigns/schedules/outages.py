"""A random history of outages and clock jumps, played on a real worker and on the model."""

import random
from collections import Counter
from datetime import timedelta
from itertools import product
from math import inf

from flowfabric import Cron, Every, FlowFabric, Task
from flowfabric.client.runs import ENDED
from flowfabric.testing import Simulation
from tests.campaigns.schedules.model import HOUR, WAIT, Model
from tests.support.simulations import START

WAITS = ("nothing", "lock", "quota", "retry", "signal", "sleep")
CASES = list(product(("latest", "all", "none"), ("skip", "queue", "cancel", "allow"), WAITS))
ACTIONS = 10


class WrongClock(Simulation):
    async def move_clock(self, hours):
        """Move the clock in one step, in either direction, while the worker keeps running."""
        async with self._changing:
            self._clock.now_ms += hours * HOUR * 1_000
            await self.engine.execute(self._worker.registration)


class History:
    """Every action starts and ends at half past, and is followed by a comparison with the model."""

    def __init__(self, seed, number):
        self.random = random.Random(f"{seed}/{number}")
        self.catch_up, self.overlap, self.waits_for = case = CASES[number % len(CASES)]
        self.started, self.holder = [], None
        self.model, self.lines, self.counts = Model(*case, self.started), [" ".join(case)], Counter()
        self.ff, self.web = self.make_app(), FlowFabric()
        self.web.handler(name="greet")(lambda: None)

    def __str__(self):
        return "".join(f"{line}\n" for line in self.lines)

    def make_app(self):
        ff, policies = FlowFabric(), {"catch_up": self.catch_up, "overlap": self.overlap}
        when = self.random.choice([Every(HOUR, **policies), Cron("@hourly", tz="Europe/Paris", **policies)])
        options = {"lock": {"lock": "l"}, "quota": {"quota": "q"}, "retry": {"retries": 1, "backoff": WAIT}}
        failed = set()

        @ff.handler(schedule=when, **options.get(self.waits_for, {}))
        async def report(task: Task) -> None:
            await task.step("start", self.started.append, int((task.scheduled_at - START).total_seconds()))
            if self.waits_for == "sleep":
                await task.sleep(WAIT)
            elif self.waits_for == "signal":
                await task.wait_for_signal("go")
            elif self.waits_for == "retry" and task.execution_id not in failed:
                failed.add(task.execution_id)
                raise OSError("busy")

        @ff.handler(lock="l")
        async def hold(task: Task) -> None:
            await task.wait_for_signal("go")

        return ff

    async def play(self, url="memory://"):
        """Return the first difference from the model, as a list."""
        actions = [self.run, self.run, self.stop_workers, self.stop_workers, self.stop_all]
        actions += {"lock": [self.toggle_lock] * 3, "signal": [self.signal] * 2}.get(self.waits_for, [])
        # A quota's window has its own rule for a clock that is set back.
        if self.waits_for != "quota":
            actions += [self.set_ahead, self.set_back]
        async with WrongClock(self.ff, url=url, now=START + timedelta(minutes=30)) as self.sim:
            await self.ff.create_quota("q", max_requests=1, per=WAIT)
            for action in [*self.random.choices(actions, k=ACTIONS), self.run]:
                hours = self.random.randint(1, 4)
                self.lines.append(f"at {self.model.now / HOUR}: {action.__name__} {hours}")
                self.counts[action.__name__] += 1
                await action(hours)
                await self.sim.settle()
                found, expected = ([at // HOUR for at in one.started] for one in (self, self.model))
                # Runs that may overlap start in any order.
                if sorted(found) != sorted(expected) if self.overlap == "allow" else found != expected:
                    return [f"the hours {found} have started, not {expected}"]
                runs = [await run.state() async for run in self.ff.runs(schedule="report")]
                if (count := sum(state not in ENDED for state in runs)) != len(self.model.open):
                    return [f"{count} runs are open, not {len(self.model.open)}"]
        self.counts["runs"] += len(self.started)
        return []

    async def run(self, hours):
        await self.sim.advance(hours * HOUR)
        self.model.run(hours)

    async def stop_workers(self, hours):
        """Leave the schedule to another service, which is itself down for some of the hours."""
        await self.sim.deploy(self.web)
        for _ in range(hours):
            await self.random.choice([self.sim.advance, self.sim.advance, self.sim.outage])(HOUR)
        await self.sim.deploy(self.ff)
        await self.sim.settle()
        self.model.outage(hours)

    async def stop_all(self, hours):
        await self.sim.outage(hours * HOUR)
        self.model.outage(hours)

    async def set_ahead(self, hours):
        await self.sim.move_clock(hours)
        self.model.outage(hours)

    async def set_back(self, hours):
        await self.sim.move_clock(-hours)
        self.model.set_back(hours)

    async def toggle_lock(self, _):
        if self.holder is None:
            self.holder, self.model.may_start_at = await self.ff.submit("hold"), inf
        else:
            await self.holder.signal("go")
            self.holder, self.model.may_start_at = None, -inf
        self.model.work()

    async def signal(self, _):
        for run in [run async for run in self.ff.runs(state="suspended")]:
            await run.signal("go")
        self.model.open = {}
        self.model.work()
