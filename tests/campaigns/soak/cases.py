"""Features and their cases. A case is one run of a feature's driver in a client process.

| event | written |
| --- | --- |
| `case_began`, `case_ended` | around the driver |
| `acknowledged` | when a submission has returned |
| `outcome` | when the client has seen the end of a run |
| `compared` | for each value that the driver expects |
| `unanswered` | when a call has met an error that may pass, and is made again |
"""

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass

from flowfabric import errors
from flowfabric.contracts.policy import ExecutionPolicy, StreamPolicy
from tests.campaigns.soak import ledger
from tests.campaigns.soak.app import Job, ff

STORES = ("sqlite", "postgres", "valkey")
CLIENTS = ("client-direct", "client-http")
POLL_S = 0.3
KEPT = ExecutionPolicy(stream_policy=StreamPolicy(retention_ttl_ms=7 * 86_400_000))
"""For runs without an idempotency key, which retention would remove before the final inspection."""


@dataclass(frozen=True)
class Feature:
    """A registered feature.

    Attributes:
        drive: plays one `Case`.
        check: takes the entries of an ended case, and yields a `(kind, text)` for each violation.
        plants: the kind of violation that this feature commits on purpose; it runs only with `--plant`.
    """

    name: str
    drive: Callable
    check: Callable | None = None
    stores: tuple[str, ...] = STORES
    clients: tuple[str, ...] = CLIENTS
    plants: str | None = None


FEATURES = {}


def feature(**options):
    """Register a driver as a feature. The options are the fields of `Feature`."""

    def register(drive):
        assert drive.__name__ not in FEATURES
        FEATURES[drive.__name__] = Feature(drive.__name__, drive, **options)
        return drive

    return register


class Case:
    """The driver's access to the application and the ledger."""

    def __init__(self, name, client, store, random):
        self.name, self.client, self.store, self.random = name, client, store, random
        self.runs = []

    def job(self, part="", number=0):
        return Job(self.name, str(part), number)

    def record(self, event, **fields):
        ledger.write(event, case=self.name, **fields)

    def expect(self, what, got, expected):
        self.record("compared", what=what, got=got, expected=expected)

    async def call(self, function, *args, if_repeated=(), **kwargs):
        """Make a call again until it is answered, as a careful client does.

        Args:
            function: what to await.
            args: for the function.
            if_repeated: refusals which mean that an earlier, unanswered try has taken effect.
            kwargs: for the function.
        """
        tolerated = ()
        while True:
            try:
                return await function(*args, **kwargs)
            except tolerated:
                return None
            except errors.FlowFabricError as error:
                if not error.retryable:
                    raise
                self.record("unanswered", code=error.code)
            tolerated = if_repeated
            await asyncio.sleep(POLL_S)

    async def expect_refusal(self, error, function, *args, **kwargs):
        try:
            got = repr(await self.call(function, *args, **kwargs))
        except error:
            got = error.code
        self.expect(f"the answer of {function.__name__}", got, error.code)

    async def until(self, read, condition=bool):
        """Poll until a value meets the condition, and return it."""
        while not condition(value := await self.call(read)):
            await asyncio.sleep(POLL_S)
        return value

    async def submit(self, handler, part="", number=0, **options):
        """Submit with an idempotency key, which also keeps the run from retention."""
        options.setdefault("idempotency_key", f"{self.name}/{part}")
        return self.acknowledge(await self.call(ff.submit, handler, self.job(part, number), **options))

    def acknowledge(self, run):
        """Note that the run exists: it must end, and the final inspection must find it."""
        self.runs.append(run)
        self.record("acknowledged", execution=run.execution_id)
        return run

    async def outcome(self, run):
        """Wait for the run's end, and return its state and its result."""
        view = await self.call(run.wait)
        outcome = outcome_of(view)
        self.record("outcome", execution=run.execution_id, reason=view.failure_reason, **outcome)
        return outcome["state"], outcome["result"]

    async def completes(self, run, result=None):
        self.expect(f"the end of {run.execution_id}", await self.outcome(run), ("completed", result))

    async def ends_as(self, run, state):
        self.expect(f"the end of {run.execution_id}", (await self.outcome(run))[0], state)


def outcome_of(view):
    return {"state": view.public_state.value, "result": json.loads(view.result or "null")}
