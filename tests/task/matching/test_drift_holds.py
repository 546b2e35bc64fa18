"""A run that is held back for drift stays so after a deployment that leaves the cause in place."""

import dataclasses

import msgspec
import pydantic
import pytest

from flowfabric import FlowFabric, Task
from flowfabric.codec import Encrypt
from tests.support.dry_runs import dry_run
from tests.task.matching.drifting import app_with, clock, use, why

SOURCE = """
async def job(task: Task, number: int = 0):
    await task.step("other", use, other)
    await task.step("mail", lambda text: text in {"a", "b"}, settings["text"])
    for _ in range(2):
        await task.wait_for_signal("go")
"""


def release(text, *, edit=("", ""), other=0, codec=None, **options):
    ff = FlowFabric("memory://", strict=True, codec=codec)
    ff.settings = {"text": text}
    names = {"Task": Task, "use": use, "settings": ff.settings, "other": other}
    exec(SOURCE.replace(*edit), names)  # noqa: S102 - the tests edit the handler's text
    ff.handler(**options)(names["job"])
    return ff


async def held_run(sim, ff):
    run = await ff.submit("job")
    await sim.settle()
    ff.settings["text"] = "drifted"
    await run.signal("go")
    await sim.settle()
    assert await ff.runs(held_back=True).count() == 1
    return run


@pytest.mark.parametrize("case", ["plain", "encrypted", "format 5"])
async def test_an_unrelated_deployment_releases_no_drifted_run(simulating, monkeypatch, case):
    if case == "format 5":
        monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 5)
    codec = Encrypt({"k": bytes(range(32))}) if case == "encrypted" else None
    async with simulating(ff := release("first", codec=codec)) as sim:
        run = await held_run(sim, ff)
        await sim.deploy(new := release("drifted", edit=("\n", "\n# A comment\n"), codec=codec))
        await sim.advance(3)
        assert await new.runs(held_back=True).count() == 1
        assert (await dry_run(new.engine, new.handlers, "default", run.execution_id, strict=True)).held_back


RELEASES = {
    "the call fits": {"text": "first"},
    "it fits and another changes": {"text": "first", "other": 1},
    "an edit": {"edit": ("range(2)", "(1, 2)")},
    "an edited lambda": {"edit": ('"b"', '"c"')},
    "a version": {"version": 2},
    "not strict": {"strict": False},
    "a waiver": {},
    "a corrected input": {},
    "a fresh replay": {},
    "a fork": {},
}


@pytest.mark.central
@pytest.mark.slow
@pytest.mark.parametrize("case", RELEASES)
async def test_a_released_run_is_not_held_back_by_a_later_change_of_arguments(simulating, case):
    async with simulating(ff := release("first")) as sim:
        run = await held_run(sim, ff)
        await sim.deploy(release(**{"text": "drifted"} | RELEASES[case]))
        await sim.advance(3)
        if case == "a waiver":
            await run.waive()
        elif case == "a fork":
            run = await run.fork("go")
        elif not RELEASES[case]:
            await run.cancel()
            await run.replay(input=1, keep_journal=case == "a corrected input")
        await sim.deploy(release("reworded", version=RELEASES[case].get("version")))
        for _ in range(2 if case in ("a fork", "a fresh replay") else 1):
            await run.signal("go")
        await sim.advance(3)
        assert await run.state() == "completed", await why(sim, run)


async def test_the_reason_names_classes_and_default_factories_but_no_values(simulating):
    class Message(pydantic.BaseModel):
        text: str = "private"
        id: int = pydantic.Field(default_factory=clock)

    class Stamp(msgspec.Struct):
        at: int = msgspec.field(default_factory=clock)

    @dataclasses.dataclass
    class Letter:
        stamp: Stamp = dataclasses.field(default_factory=Stamp)

    ff = app_with(lambda task: task.step("send", use, [Message()], {"one": Letter()}), strict=True)
    async with simulating(ff) as sim:
        run = await ff.submit("job")
        await sim.advance(61)
        reason = await why(sim, run)
    assert all(part in reason for part in ("Message.id, Letter.stamp, Stamp.at", "list, dict", "traceback"))
    assert "private" not in reason
