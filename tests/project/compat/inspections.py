"""Checks of a whole store, which the last release or today's code runs.

Each takes the actor, and yields its faults.
"""

import re
from contextlib import suppress

import httpx

from flowfabric.contracts import PublicState, TrimRetentionArgs
from flowfabric.core.records import RECORD_TYPES
from flowfabric.engine.engine import Engine
from flowfabric.errors import ExecutionNotEligible, ExecutionNotFound
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.stores.scan import all_events, key_pages

PAGES = (
    "",
    "executions",
    "inbox",
    "flows",
    "kinds",
    "schedules",
    "lanes",
    "locks",
    "budgets",
    "costs",
    "log",
)
RUN_PATHS = ("/ui/executions/{}", "/v1/runs/{}/steps")
TRANSIENT = {"given_back", "lock_release", "message", "worker_death"}
"""The record kinds that exist only between two commits. Only their types are compared."""
PERIODIC = {"tally", "wait_scan"}
"""The record kinds that background work writes every few seconds, so a short scene may lack them."""


async def completeness(actor):
    """Check that the cases leave every kind of record and every state."""
    async with actor.app("default") as ff:
        kinds = {key.partition("/")[0] async for keys in key_pages(ff.engine.store) for key in keys}
    for kind in sorted(RECORD_TYPES.keys() - kinds - TRANSIENT - PERIODIC):
        yield f"no case leaves a record of the kind {kind}"
    async with actor.app("plain") as ff:
        for state in sorted(set(PublicState) - {PublicState.RESUMABLE}):  # which no run has
            if not await ff.runs(state=state).count():
                yield f"no case leaves a run in the state {state}"


async def reads(actor, namespace):
    """Read the event log, the pages, and those of each flow and of one run of each handler and state."""
    async with actor.app(namespace) as ff:
        async for _ in all_events(ff.engine.store):
            pass
        views = [await run.view() async for run in ff.runs()]
        samples = {(view.execution_kind, view.public_state): view.execution_id for view in views}
        paths = [f"/ui/{page}?ns={namespace}" for page in PAGES]
        paths += [path.format(run) for run in samples.values() for path in RUN_PATHS]
        service = Service(ff.engine, ServerOptions())
        transport = httpx.ASGITransport(make_app(service))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            for path in paths:
                if (response := await client.get(path)).status_code != httpx.codes.OK:
                    yield f"{path} answers {response.status_code}"
                if path.startswith("/ui/flows?"):
                    paths += set(re.findall(r'href="(/ui/flows/[^"]+)"', response.text))
        service.close()


async def removal(actor, deleted, *trimmed):
    """Delete the runs of one namespace one by one, and then let retention remove all others."""
    async with actor.app(deleted) as ff:
        for run in [run async for run in ff.runs()]:
            with suppress(ExecutionNotEligible, ExecutionNotFound):  # a child or a flow's member
                await run.delete()
    async with Engine(actor.store()) as engine:
        while (await engine.execute(TrimRetentionArgs(retention_ms=0))).more:
            pass
    for namespace in (deleted, *trimmed):
        async with actor.app(namespace) as ff:
            for kind in sorted({(await run.view()).execution_kind async for run in ff.runs()}):
                yield f"runs of {kind} are left in {namespace}"
