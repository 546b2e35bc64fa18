"""The base class of the cases: work that one version leaves unfinished, and another finishes.

A case runs in several processes, with the source of several versions. They share only the store and the
case's ledger, a file that lists its effects, so a repeated or missing step shows whoever ran it.
"""

import asyncio
import json

HALTED = "halted"
"""The state of a run that is inside ``halt`` when its worker is killed."""
LATER = 1_800
"""The length of every timer, in seconds. The clock jumps by an hour once, so each ends in that jump."""
MONTH = 30 * 24 * 3_600
PATIENCE_S = 240
"""The limit of each wait. Only a failing case uses it up."""


class Mismatch(Exception):
    """A value is not the expected one."""


def handler(**options):
    """Mark a method as a handler. On an instance, its name then gives the registered handler."""

    def mark(method):
        method.options = options
        return method

    return mark


def same(subject, found, wanted):
    if found != wanted:
        raise Mismatch(f"{subject}: {str(found)[:300]} instead of {str(wanted)[:300]}")


async def soon(subject, ask, wanted):
    """Wait until an async function returns the wanted value."""
    deadline, pause_s = asyncio.get_running_loop().time() + PATIENCE_S, 0.05
    while (found := await ask()) != wanted and asyncio.get_running_loop().time() < deadline:
        await asyncio.sleep(pause_s := min(1.5 * pause_s, 1))
    same(subject, found, wanted)


class Case:
    """One kind of unfinished work. By default, it is one run of ``main``, which waits for the signal ``go``.

    The methods from ``begin`` to ``verify`` are called in their order here. The first version calls those up
    to ``leave``, and the second the others.
    """

    input = None
    left = "suspended"
    """The state in which the run ``main`` is left."""
    is_late = False
    """Whether it ends only after the clock's jump, which ends timers and the killed worker's leases."""
    end = None
    """Its result, or its state if it does not complete."""
    effects = ()
    """The arguments of all calls of ``do`` by both versions. A set stands for any order."""

    def __init__(self, ff, folder, *, is_first):
        self.ff, self.folder, self.is_first, self.name = ff, folder, is_first, type(self).__name__
        self._ledger = folder / f"{self.name}.jsonl"
        for name, method in vars(type(self)).items():
            if hasattr(method, "options"):
                self.register(name, **method.options)

    def register(self, name, **options):
        setattr(self, name, self.ff.handler(name=f"{self.name}_{name}", **options)(getattr(self, name)))

    async def begin(self):
        """Start the work, while the first worker runs."""
        await self.start("main", self.left, self.main, self.input)

    async def leave(self):
        """Add what no worker may begin, after the first worker was killed."""

    async def resume(self):
        """Send what the work waits for."""
        await self.run().signal("go")

    async def after_jump(self):
        """Do the same for work that first had to wait for the clock."""

    async def verify(self):
        """Check whatever ``end`` and ``effects`` do not show."""

    # For handlers

    def do(self, name: str) -> str:
        """Have an effect."""
        self._write("effect", name)
        return name

    def fail_at_first(self, name: str) -> str:
        """Fail in the first worker, and have an effect in later ones."""
        if self.is_first:
            raise OSError(f"{name} is out of order")
        return self.do(name)

    async def halt(self):
        """Stay here until the first worker is killed. Later workers pass."""
        if self.is_first:
            self.note_halt()
            await asyncio.Event().wait()

    def note_halt(self):
        self._write("halt", True)

    # For the methods above

    async def start(self, name, state, target, value=None, **options):
        """Submit a run, and wait until it is in the state in which it is to be left."""
        return await self.keep(name, state, await self.ff.submit(target, value, **options))

    async def keep(self, name, state, run):
        """Name a run for later processes, and wait until it is in this state."""
        self.note(name, run.execution_id)
        self._write("state", [name, state])
        await self._reach(name, state)
        return run

    def note(self, name, value):
        self._write(f"note {name}", value)

    def noted(self, name):
        return self._read(f"note {name}")[-1]

    def run(self, name="main"):
        return self.ff.run(self.noted(name))

    async def state(self, name="main"):
        return str(await self.run(name).state())

    async def outcome(self, name="main"):
        """Return a run's result if it has completed, and otherwise its state."""
        state = await self.state(name)
        return await self.run(name).result() if state == "completed" else state

    async def expect(self, name, wanted):
        try:
            await soon(f"end of {name}", lambda: self.outcome(name), wanted)
        except Mismatch as mismatch:
            view = await self.run(name).view()
            reason = view.failure_reason or getattr(view, "blocking_detail", None)
            raise Mismatch(f"{mismatch} ({reason})") from None

    async def count(self, target, state, wanted):
        """Wait until a handler, which may be given by its name, has this many runs in a state."""
        kind = getattr(target, "kind", target)
        await soon(f"{state} runs of {kind}", self.ff.runs(kind=kind, state=state).count, wanted)

    def effects_so_far(self):
        return self._read("effect")

    # For the scenes

    async def read(self):
        """Check that each run is in the state in which it was left."""
        for name, state in dict(self._read("state")).items():
            await self._reach(name, state)

    async def before_jump(self):
        if not self.is_late:
            await self.expect("main", self.end)

    async def stays_open(self):
        if self.is_late and (state := await self.state()) in {"completed", "failed", "cancelled", "expired"}:
            raise Mismatch(f"main is {state} before its time")

    async def finish(self):
        await self.after_jump()
        await self.expect("main", self.end)
        await self.verify()

    async def count_effects(self):
        order = sorted if isinstance(self.effects, set) else list
        same("effects", order(self.effects_so_far()), order(self.effects))

    async def _reach(self, name, state):
        async def found():
            stored = await self.state(name)
            return HALTED if (state, stored) == (HALTED, "active") and self._read("halt") else stored

        await soon(f"state of {name}", found, state)

    def _write(self, key, value):
        with self._ledger.open("a", encoding="utf-8") as file:
            file.write(json.dumps([key, value]) + "\n")

    def _read(self, key):
        lines = self._ledger.read_text(encoding="utf-8").splitlines() if self._ledger.exists() else []
        return [value for found, value in map(json.loads, lines) if found == key]


class Untouched(Case):
    """Work that goes on without a signal."""

    async def resume(self):
        pass
