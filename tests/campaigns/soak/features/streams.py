"""Frames, notes, progress, followers and subscribers."""

import asyncio
import functools
import secrets
import time
from contextlib import suppress

from flowfabric import Task, errors
from flowfabric.contracts import SummaryMode
from flowfabric.contracts.events import Family, TailEventsArgs
from tests.campaigns.soak.app import RETENTION_S, Job, ff, handler, record, step
from tests.campaigns.soak.cases import feature
from tests.campaigns.soak.features.trees import double
from tests.campaigns.soak.tries import in_lease_order

SHARE_READ_AGAIN = 0.25
"""The share of cases that wait for the end of the retention, and so take far longer."""
LAST_READ_S = 0.2
"""How long before the end of its retention an event is read once more."""


@handler()
async def dictate(task: Task, job: Job) -> None:
    async def page(number):
        for _ in range(3):
            word = secrets.token_hex(6)
            await task.emit("word", word)
            record(task, "emitted", word=word)
        await task.progress(25 * number)

    for number in range(1, 5):
        await step(task, f"page {number}", action=functools.partial(page, number), hold=0.3)
        await task.note(pages=number)
    await task.emit("totals", {"pages": 4}, mode=SummaryMode())


def check_streams(entries):
    """A reader gets each acknowledged frame once and in order; it may get unacknowledged ones too."""
    emitted = [one.word for one in in_lease_order(entries.where("emitted"))]
    for reader in entries.where("read"):
        if len(set(reader.words)) < len(reader.words):
            yield "duplicate", f"{reader.how} delivered a frame twice"
        elif [word for word in reader.words if word in emitted] != emitted:
            yield "lost", f"{reader.how} delivered {reader.words} of {emitted}"


@feature(check=check_streams)
async def streams(case):
    run, words, cursor = await case.submit(dictate), [], None

    async def follow():
        nonlocal cursor
        async for update in run.follow(after=cursor):
            cursor = update.cursor
            if update.name == "frame" and update.content["type"] == "word":
                words.append(update.content["payload"])

    async def stream():
        return [one.payload.decode() async for one in run.stream() if one.fields["frame_type"] == "word"]

    await case.call(follow)
    case.record("read", how="follow", words=words)
    case.record("read", how="stream", words=await case.call(stream))
    await case.completes(run)
    case.expect("the notes", await case.call(run.notes), {"pages": 4})
    case.expect("the summary", await case.call(run.summary), {"pages": 4})
    case.expect("the progress", (await case.call(run.view)).progress_pct, 100)


@feature()
async def events(case):
    began, feed = time.monotonic(), ff.subscribe("completion", tag=("soak.case", case.name))
    await case.call(feed.__aenter__)
    runs = [await case.submit(double, part, tags={"soak.case": case.name}) for part in range(3)]
    completions = {}
    try:
        while completions.keys() < {run.execution_id for run in runs}:
            event = await case.call(anext, feed)
            completions[event.execution_id] = event
    except errors.EventsTrimmed:
        case.record("trimmed", subscribed=began)
    for run in runs:
        await case.completes(run, 0)
    for event in completions.values() if case.random.random() < SHARE_READ_AGAIN else ():
        expires = event.at_ms / 1_000 + RETENTION_S
        await asyncio.sleep(expires - LAST_READ_S - time.time())
        is_kept = await case.call(is_in_the_log, event)
        case.expect("an event is kept for the retention", is_kept or time.time() >= expires, True)


async def is_in_the_log(event):
    args = TailEventsArgs(
        families=frozenset({Family.COMPLETION}), execution_id=event.execution_id, after="start"
    )
    while True:
        with suppress(errors.EventsTrimmed):  # The start of the log has moved during the read.
            return bool((await ff.engine.execute(args)).events)
