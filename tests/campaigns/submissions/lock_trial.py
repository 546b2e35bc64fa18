"""Random submissions under one lock, through every interface, compared with ``lock_model``."""

import inspect
import json
import random
import tempfile
from collections import Counter
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

import apsw
import asyncpg
import httpx
import msgspec

from flowfabric import Batch, Debounce, FlowFabric, Task, Template
from flowfabric.contracts import ExecutionPolicy, ReadLockArgs
from flowfabric.errors import IdempotencyConflict
from flowfabric.handlers.overlap import overlap_policy
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.testing import simulate
from tests.campaigns.submissions.interfaces import Interfaces, flags
from tests.campaigns.submissions.lock_model import AT_MOST_MS, SIZE, WAIT_MS, WITHIN_MS, LockModel
from tests.support import postgres
from tests.support.simulations import START

LOCK, TEMPLATE = "document/7", Template("document/{number}")
STEPS = 14
POLICIES = {name: name for name in ("queue", "skip", "cancel")} | {
    "debounce": Debounce(WAIT_MS / 1_000, at_most=AT_MOST_MS / 1_000),
    "batch": Batch(SIZE, within=WITHIN_MS / 1_000),
}
FLAGS = {"debounce": f"debounce:{WAIT_MS}ms:{AT_MOST_MS}ms", "batch": f"batch:{SIZE}:{WITHIN_MS}ms"}
DEFAULTS = {
    "lock": LOCK,
    "lane": "default",
    "priority": 0,
    "delay": 0,
    "tags": {},
    "policy": ExecutionPolicy(),
}
"""Options whose spelled-out form must change nothing."""
INTERFACES = (
    "python",
    "many",
    "http",
    "http batch",
    "cli",
    "cli lines",
    "handler",
    "detached",
    "child",
    "member",
)
FROM_A_RUN = ("handler", "detached", "child")
"""The interfaces through which a submission inherits its tenant, unless it names one."""
TRANSACTIONS = ("transaction", "many in a transaction", "rolled back")
UNIFORM = ("many", "cli lines", "many in a transaction", "child", "member")
"""The interfaces that take several inputs with one set of options."""


@dataclass
class Call:
    kind: str
    overlap: str
    items: list
    """One item for each submission."""
    options: dict
    places: int
    is_templated: bool
    tenant: str | None

    @property
    def inputs(self):
        return [{"items": [item], "number": 7} if self.is_templated else [item] for item in self.items]

    @property
    def python_options(self):
        return self.options | ({"overlap": POLICIES[self.overlap]} if "overlap" in self.options else {})


class LockTrial:
    """One case in its own simulation. Each run keeps the lock until the trial lets it finish."""

    def __init__(self, seed, number):
        self.draw, self.model = random.Random(f"{seed}/{number}"), LockModel()
        self.lock, self.shares = (LOCK, TEMPLATE)[number % 2], number % 3 != 2
        # A template cannot lead into a batch's list.
        self.policies = [name for name in POLICIES if name != "batch" or self.lock is LOCK]
        self.tenants = self.draw.choice([[None], [None, "acme"], ["acme", "globex", None]])
        if len(self.tenants) > 1:
            # Runs that queue behind a cancelled debounced run keep their delay, and later ones may pass them.
            self.policies.remove(self.draw.choice(["cancel", "debounce"]))
        self.declared = self.draw.choice([None, *self.policies])
        self.places = {"edit": self.draw_places(self.declared or "queue"), "read": self.draw_places("queue")}
        self.log = [f"case {number}, with lock={self.lock}, overlap={self.declared} and places={self.places}"]
        self.counts = Counter()
        self.items, self.ids, self.started = iter(range(10**6)), {}, {}

    def __str__(self):
        return "\n  ".join(self.log) + "\n"

    async def play(self, url="memory://"):
        """Return the first difference from the model, if any."""
        self.ff, self.stranger = self.app(), FlowFabric()
        doors = INTERFACES + 2 * TRANSACTIONS * url.startswith(("sqlite", "postgres"))
        async with simulate(self.stranger, url=url, now=START) as self.sim:
            await self.sim.deploy(self.ff)
            await self.sim.settle()
            with closing(Service(self.sim.engine, ServerOptions())) as service:
                transport = httpx.ASGITransport(make_app(service))
                async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
                    self.interfaces = Interfaces(self.sim, self.ff, self.stranger, self.sim.engine, http)
                    try:
                        await self.take_steps(doors)
                    except AssertionError as difference:
                        return [str(difference)]
        return []

    def app(self):
        ff = FlowFabric()

        async def hold(task: Task, items: list[int]) -> None:
            self.started[task.execution_id] = items, task.tenant
            await task.wait_for_signal("finish")

        async def hold_document(task: Task, items: list[int], number: int) -> None:
            await hold(task, items)

        body = hold_document if self.lock is TEMPLATE else hold
        for kind, overlap in ("edit", POLICIES.get(self.declared)), ("read", None):
            ff.handler(body, name=kind, lock=self.lock, overlap=overlap, places=self.places[kind])

        @ff.handler
        async def submitter(task: Task, door: str) -> None:
            call, submit = self.delegated, ff.submit if door == "handler" else task.submit
            options = call.python_options | ({"detach": True} if door == "detached" else {})
            self.submitted = []
            for value in call.inputs:
                self.submitted.append((await submit(call.kind, value, **options)).execution_id)
                self.tick()

        return ff

    async def take_steps(self, doors):
        for _ in range(STEPS):
            match self.draw.choice(["submit", "submit", "submit", "advance", "finish"]):
                case "submit":
                    await self.submit(self.draw.choice(doors))
                case "advance":
                    await self.advance(self.draw.choice([1, 3, 4, 6]))
                case "finish":
                    await self.finish()
        await self.advance(60)
        while self.model.open:
            await self.finish()
        assert not await self.ff.runs(state="open").count(), "runs that the model has ended are open"

    def tick(self):
        """Let a millisecond pass without giving the background duties a turn."""
        self.sim._clock.advance(1)
        self.model.advance(1)

    async def advance(self, seconds):
        self.log.append(f"{seconds} s pass")
        await self.sim.advance(seconds)
        self.model.advance(seconds * 1_000)

    async def finish(self):
        await self.sim.settle()
        await self.compare_holders()
        if self.model.holders:
            run = self.draw.choice(self.model.holders)
            self.log.append(f"{run.items} finishes")
            seen = self.started.get(self.ids[run])
            assert seen == (run.items, run.tenant), (
                f"its handler got {seen}; these began: {[*self.started.values()]}"
            )
            await self.ff.run(self.ids[run]).signal("finish")
            await self.ff.run(self.ids[run]).result()
            self.model.end([run])
            await self.sim.settle()

    async def compare_holders(self):
        """Check that the lock lists the model's holders, and that no other open run has begun."""
        holders = self.model.holders
        self.counts[f"checks with {len(holders)} holders"] += 1
        begun = [run for run in self.model.open if self.ids[run] in self.started]
        assert {*begun} == {*holders}, f"{begun} have begun instead of {holders}"
        info = await self.sim.engine.execute(ReadLockArgs(namespace=self.ff.namespace, lock=LOCK))
        assert {*info.holder_ids} == {*map(self.ids.get, holders)}, f"{info} does not list {holders}"

    async def submit(self, door):
        count = self.draw.choice([1, 2, 3, 5])
        is_mixed = door in ("http batch", "transaction", "rolled back")
        calls = [self.call(door, count if door in UNIFORM else 1) for _ in range(count if is_mixed else 1)]
        app = self.draw.choice([self.ff, self.stranger])
        self.log += [f"{door}{' by name' * (app is self.stranger)}:", *(f"  {call}" for call in calls)]
        ids = await self.send(door, app, calls)
        if door == "rolled back":
            return
        submissions = [
            (call.kind, call.overlap, item, call.places, call.tenant) for call in calls for item in call.items
        ]
        for submission, execution_id in zip(submissions, ids, strict=True):
            runs = self.model.submit(*submission)
            if execution_id not in self.ids.values():
                self.ids.setdefault(runs[0], execution_id)
            assert execution_id in map(self.ids.get, runs), f"{submission} did not get one of {runs}"
        if all("idempotency_key" in call.options for call in calls):
            assert await self.send(door, app, calls) == ids, "a repeated key got another run"
            if door in ("python", "many"):
                stranger = replace(calls[0], options=calls[0].options | {"tenant": "other"})
                with suppress(IdempotencyConflict):
                    raise AssertionError(f"another tenant got {await self.send(door, app, [stranger])}")
        self.tick()

    def call(self, door, count):
        draw, items = self.draw, [next(self.items) for _ in range(count)]
        kind = draw.choice(["edit", "edit", "edit", "read"])
        ordered = [name for name in ("queue", "debounce") if name in self.policies]
        # If one kind could cancel the holder, the other's claim would race with its next submission.
        overlap = draw.choice([*ordered, *self.policies] if kind == "edit" else ["queue", "skip"])
        default = (kind == "edit" and self.declared) or "queue"
        if door in ("child", "member"):
            overlap = default = "queue"
        options = {name: value for name, value in DEFAULTS.items() if draw.random() < 0.15}
        if overlap != default or draw.random() < 0.3:
            options["overlap"] = FLAGS.get(overlap, overlap)
        if door not in ("cli lines", "detached", "child", "member") and draw.random() < 0.4:
            options["idempotency_key"] = f"key {items[0]}"
        places = self.places[kind]
        if (places > 1 and overlap != "queue") or draw.random() < 0.5:
            places = options["places"] = self.draw_places(overlap)
        tenant = draw.choice(self.tenants)
        if tenant and (door not in FROM_A_RUN or draw.random() < 0.3):
            options["tenant"] = tenant
        return Call(kind, overlap, items, options, places, self.lock is TEMPLATE, tenant)

    def draw_places(self, overlap):
        return self.draw.choice([1, 2, 3, 3, 5]) if self.shares and overlap == "queue" else 1

    async def send(self, door, app, calls):
        """Return the id that each submission has got."""
        call, post, command = calls[0], self.interfaces.post, self.interfaces.command
        match door:
            case "python":
                runs = [await app.submit(call.kind, call.inputs[0], **call.python_options)]
            case "many":
                runs = await app.submit_many(call.kind, call.inputs, **call.python_options)
            case "http":
                return [(await post("/v1/runs", self.document(call)))["execution_id"]]
            case "http batch":
                reply = await post("/v1/runs/batch", {"runs": [*map(self.document, calls)]})
                return [answer["execution_id"] for answer in reply["answers"]]
            case "cli":
                words = "submit", call.kind, json.dumps(call.inputs[0]), *flags(call.options)
                return (await command(*words)).split()
            case "cli lines":
                with tempfile.TemporaryDirectory() as folder:
                    (path := Path(folder, "lines")).write_text("\n".join(map(json.dumps, call.inputs)))
                    words = "submit", call.kind, "--many", str(path), *flags(call.options)
                    return (await command(*words)).split()
            case "handler" | "detached" | "child":
                self.delegated = call
                tenant = "other" if "tenant" in call.options else call.tenant
                await (await self.ff.submit("submitter", door, tenant=tenant)).result()
                return self.submitted
            case "member":
                flow = app.flow("flow")
                for item, value in zip(call.items, call.inputs, strict=True):
                    flow.add(call.kind, value, name=f"m{item}", **call.python_options)
                submitted = await app.submit_flow(flow)
                runs = [submitted.member(f"m{item}") for item in call.items]
            case _:
                runs = []
                async with self.transaction(commits=door != "rolled back") as connection:
                    for call in calls:
                        made = app.within(connection).submit_many(
                            call.kind, call.inputs, **call.python_options
                        )
                        runs += await made if inspect.isawaitable(made) else made
        return [run.execution_id for run in runs]

    def document(self, call):
        members = self.interfaces.members(call.options, "run")
        if "overlap" in members and call.overlap in FLAGS:
            members["overlap"] = msgspec.to_builtins(overlap_policy(POLICIES[call.overlap]))
        return {"kind": call.kind, "input": call.inputs[0], **members}

    @asynccontextmanager
    async def transaction(self, *, commits):
        url, end = self.sim.url, "COMMIT" if commits else "ROLLBACK"
        if url.startswith("sqlite"):
            with closing(apsw.Connection(urlsplit(url).path[1:])) as connection:
                connection.set_busy_timeout(10_000)
                connection.execute("BEGIN IMMEDIATE")
                yield connection
                connection.execute(end)
            return
        connection = await asyncpg.connect(postgres.server().url())
        try:
            await connection.execute("BEGIN")
            yield connection
            await connection.execute(end)
        finally:
            await connection.close()
