"""An accepted input keeps its meaning, whichever way it entered and however the signature changes."""

import json
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from datetime import datetime
from urllib.parse import quote
from zoneinfo import ZoneInfo

import httpx
import pytest
from msgspec.structs import replace

from flowfabric import Debounce, Every, FlowFabric
from flowfabric.codec import Encrypt
from flowfabric.errors import InvalidInput
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.testing import simulate
from tests.campaigns.submissions.interfaces import Interfaces, Refused
from tests.server.ui.html_forms import open_form

HELD = None
NAMED = {"user": "u7", "channel": "sms"}
NOON = datetime(2026, 6, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass
class Notice:
    user: str
    channel: str = "mail"


@dataclass
class Filter:
    year: int = 0


CHANGES = {
    "default added": ("user, channel", NAMED, "user, channel='mail'", NAMED),
    "default added, array": ("user, channel", ["u7", "sms"], "user, channel='mail'", NAMED),
    "default removed": ("user, channel='mail'", NAMED, "user, channel", HELD),
    "only default removed": ("limit=5", None, "limit", HELD),
    "default added to null": ("limit", None, "limit=5", {"limit": None}),
    "first parameter added": ("", None, "limit=5", {"limit": 5}),
    "required one added": ("ids", [1, 2], "ids, reason", HELD),
    "optional one added": ("user", "u7", "user, channel='sms'", NAMED),
    "one inserted": ("user=''", "u7", "channel='sms', user=''", NAMED),
    "reordered": ("user, channel", ["u7", "sms"], "channel, user", NAMED),
    "made keyword-only": ("user", NAMED, "*, user, channel=''", {"user": NAMED, "channel": ""}),
    "made positional": ("*, user", {"user": "u7"}, "user", {"user": "u7"}),
    "last removed": ("user, channel", NAMED, "user", HELD),
    "first removed": ("user='', channel=''", "u7", "channel=''", HELD),
    "all removed": ("user", "u7", "", {}),
    "renamed": ("name", "u7", "user", {"user": "u7"}),
    "renamed, object": ("data: dict", NAMED, "event: dict, tries=1", {"event": NAMED, "tries": 1}),
    "renamed, array": ("name, way", ["u7", "sms"], "user, channel", NAMED),
    "renamed, by name": ("user, channel", NAMED, "name, way='mail'", HELD),
    "joined into a class": ("user, channel", NAMED, "notice: Notice", {"notice": Notice("u7", "sms")}),
    "joined into a dict": ("user, channel", NAMED, "where: dict", {"where": NAMED}),
    "list split": ("pair: list", ["u7", "sms"], "user, channel", NAMED),
    "split": ("notice: Notice", NAMED, "user, channel", NAMED),
    "split, with its name": ("channel: dict", NAMED, "user, channel", NAMED),
    "empty object split": ("by: Filter", {}, "*, year=0", {"year": 0}),
    "empty object joined": ("*, year=0", {}, "by: Filter", {"by": Filter()}),
    "placeholder replaced": ("_", None, "limit=5", {"limit": 5}),
    "keywords joined": ("**rest", NAMED, "data: dict", {"data": NAMED}),
    "split or renamed": ("notice: Notice", NAMED, "user, channel='mail'", HELD),
    "split into keywords": ("data: dict", NAMED, "**rest", {"rest": NAMED}),
    "type dropped": ("user: str, channel='mail'", NAMED, "user, channel='mail'", NAMED),
    "optional one named": ("user: str, channel='mail'", NAMED, ..., NAMED),
    "only one named": ("user: str", {"user": "u7"}, ..., {"user": "u7"}),
    "only a later one named": ("user: str = 'u7', channel=''", {"channel": "sms"}, ..., NAMED),
    "class named": ("by: Filter, n=1", {"by": {"year": 9}, "n": 2}, ..., {"by": Filter(9), "n": 2}),
    "class given": ("by: Filter, year=1", {"year": 9}, ..., {"by": Filter(9), "year": 1}),
    "dict given": ("user: dict, channel=''", NAMED, ..., {"user": NAMED, "channel": ""}),
}
"""The parameters, an input, the parameters after a deployment, and the arguments that the handler gets."""


def app(parameters, calls, codec=None, **options):
    """Return an app whose handler waits for an hour, and then adds its arguments to ``calls``."""
    ff, scope = FlowFabric(codec=codec), {**globals(), "calls": calls}
    source = f"""async def notify(task, {parameters}):
        arguments = dict(locals())
        await arguments.pop("task").step("begin", int)
        await task.sleep(3_600)
        calls.append(arguments)"""
    exec(source, scope)  # noqa: S102 - the signature is the test's subject
    ff.handler(scope["notify"], **options)

    @ff.handler
    async def parent(task, value):
        await task.call("notify", value)

    return ff


@asynccontextmanager
async def deployed(ff, codec=None):
    stranger = FlowFabric(codec=codec)
    async with simulate(stranger) as sim:
        engine = sim.engine
        if ff is not None:
            await sim.deploy(ff)
        with closing(Service(engine, ServerOptions())) as service:
            transport = httpx.ASGITransport(make_app(service))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
                yield Interfaces(sim, ff, stranger, engine, http)


async def as_member(ff, value):
    flow = ff.flow("flow")
    flow.add("notify", value)
    await ff.submit_flow(flow)


def document(value):
    return {"kind": "notify", "input": value}


DOORS = {
    "python": lambda at, value: at.ff.submit("notify", value),
    "by name": lambda at, value: at.stranger.submit("notify", value, delay=60),
    "many": lambda at, value: at.ff.submit_many("notify", [value], idempotency_key="k"),
    "debounced": lambda at, value: at.stranger.submit("notify", value, lock="l", overlap=Debounce(60)),
    "child": lambda at, value: at.ff.submit("parent", value),
    "member": lambda at, value: as_member(at.ff, value),
    "schedule": lambda at, value: at.ff.create_schedule("s", Every(3_000), "notify", value),
    "schedule by name": lambda at, value: at.stranger.create_schedule("s", Every(3_000), "notify", value),
    "http": lambda at, value: at.post("/v1/runs", document(value)),
    "http with a key": lambda at, value: at.post(
        "/v1/runs", document(value) | {"idempotency_key": "k", "delay_ms": 60_000}
    ),
    "http batch": lambda at, value: at.post("/v1/runs/batch", {"runs": [document(value)]}),
    "http member": lambda at, value: at.post("/v1/graphs", {"kind": "f", "members": {"m": document(value)}}),
    "http schedule": lambda at, value: at.post(
        "/v1/schedules", document(value) | {"name": "s", "every_ms": 3_000_000}
    ),
    "cli": lambda at, value: at.command("submit", "notify", json.dumps(value)),
}


async def finish(at, ff):
    await at.sim.settle()
    await at.sim.deploy(ff)
    await at.sim.advance(6_700)


@pytest.mark.parametrize(
    ("change", "door"),
    [
        (change, door)
        for change in CHANGES
        for door in DOORS
        if door in ("python", "http") or change in ("default added", "one inserted", "type dropped")
    ],
)
async def test_an_input_keeps_its_meaning_or_is_held_back(change, door):
    (before, value, after, expected), calls = CHANGES[change], []
    async with deployed(app(before, calls)) as at:
        await DOORS[door](at, value)
        await finish(at, app(before if after is ... else after, calls))
        assert calls == ([] if expected is HELD else [expected])
        if expected is HELD:
            await finish(at, app(before, calls))
            assert len(calls) == 1


@pytest.mark.parametrize("change", ["default added", "last removed", "optional one named", "class named"])
async def test_an_encrypted_input_by_name_keeps_its_meaning(change):
    (before, value, after, expected), calls, codec = CHANGES[change], [], Encrypt({"only": bytes(32)})
    async with deployed(app(before, calls, codec), codec) as at:
        await DOORS["by name"](at, value)
        await finish(at, app(before if after is ... else after, calls, codec))
    assert calls == ([] if expected is HELD else [expected])


@pytest.mark.parametrize("door", ["http", "http schedule"])
async def test_an_input_for_an_unpublished_kind_keeps_its_first_reading(door):
    calls = []
    async with deployed(None) as at:
        await DOORS[door](at, NAMED)
        await at.sim.deploy(app("user: str, channel='mail'", calls))
        await at.sim.advance(3_100)
        await finish(at, app("user, channel='mail'", calls))
        await at.sim.advance(6_000)
    assert calls[0] == calls[-1] == NAMED


CORRECTIONS = {
    "python": lambda at, run_id, value: at.ff.run(run_id).replay(input=value, keep_journal=False),
    "by name": lambda at, run_id, value: at.stranger.run(run_id).replay(input=value, keep_journal=False),
    "fork": lambda at, run_id, value: at.ff.run(run_id).fork("begin", input=value),
    "http": lambda at, run_id, value: at.post(
        f"/v1/runs/{quote(run_id)}/replay", {"input": value, "keep_journal": False}
    ),
    "cli": lambda at, run_id, value: at.command(
        "replay", run_id, "--from-start", "--input", json.dumps(value)
    ),
}


@pytest.mark.parametrize("door", CORRECTIONS)
@pytest.mark.parametrize(
    ("before", "value", "after", "corrected"),
    [
        ("user, channel", {"user": "", "channel": ""}, "user, channel='mail'", NAMED),
        ("user, channel", ["", ""], "channel, user", ["u7", "sms"]),
        ("user=''", "", "channel='sms', user=''", "u7"),
        ("user, channel", ["", ""], "user, channel='sms'", "u7"),
        ("user", "", "user, channel", NAMED),
        ("", None, "user, channel", NAMED),
        ("user: str, channel=''", "", "user: str, channel=''", NAMED),
    ],
)
async def test_a_correction_is_read_like_the_stored_input_if_it_fits(before, value, after, corrected, door):
    calls, locks = [], []
    async with deployed(app(before, [])) as at:
        run = await at.ff.submit("notify", value)
        await at.sim.advance(3_700)
        at.ff = app(after, calls, lock=lambda *, user: locks.append(user))
        await at.sim.deploy(at.ff)
        await CORRECTIONS[door](at, run.execution_id, corrected)
        await finish(at, app("extra=0, channel='sms', user=''", calls))
    assert calls == [NAMED | {"extra": 0}]
    assert set(locks) == {"u7"}


async def test_a_replay_and_a_fork_keep_the_binding():
    calls = []
    async with deployed(app("user, channel", calls)) as at:
        run = await at.stranger.submit("notify", NAMED)
        await finish(at, app("user, channel='mail'", calls))
        await run.fork("begin")
        await run.replay()
        await at.sim.advance(3_700)
    assert calls == [NAMED] * 3


async def test_a_debounced_run_gets_the_binding_of_its_last_input():
    calls = []
    async with deployed(app("user: str, channel='mail'", calls)) as at:
        await DOORS["debounced"](at, "u1")
        await DOORS["debounced"](at, NAMED)
        await at.sim.advance(3_700)
    assert calls == [NAMED]


@pytest.mark.central
@pytest.mark.parametrize("name", ["user", "data"])
async def test_a_repeated_schedule_keeps_its_meaning_unless_its_parameters_are_gone(name):
    calls = []
    async with deployed(app("user, channel", calls)) as at:
        await DOORS["schedule"](at, NAMED)
        at.ff = app("user, channel=''" if name == "user" else "data: dict", calls)
        await at.sim.deploy(at.ff)
        await DOORS["schedule"](at, NAMED)
        await at.sim.advance(6_700)
    assert calls == [NAMED if name == "user" else {"data": NAMED}]


@pytest.mark.parametrize(("parameter", "value"), [("data", b"\xff"), ("data: datetime", NOON)])
async def test_a_moved_argument_keeps_its_type(parameter, value):
    calls = []
    async with deployed(app(parameter, calls)) as at:
        await at.ff.submit("notify", value)
        await finish(at, app(f"extra=0, *, {parameter}", calls))
    assert repr(calls[0]["data"]) == repr(value)


async def test_an_input_of_an_earlier_release_is_read_by_the_deployed_signature():
    calls = []
    async with deployed(app("user, channel", calls)) as at:
        [command] = await at.ff._submissions.creations(at.engine, "notify", [NAMED], {})
        await at.engine.execute(replace(command, input_binding=None))
        await finish(at, app("user: dict", calls))
    assert calls == [{"user": NAMED}]


@pytest.mark.central
@pytest.mark.parametrize("before", ["user: str, channel: str", "user: str, channel='mail'"])
async def test_a_key_finds_arguments_by_name_after_a_default_is_added(before):
    async with deployed(app(before, [])) as at:
        await at.stranger.submit("notify", NAMED, idempotency_key="object")
        await at.ff.submit(at.ff.handlers["notify"].bind(**NAMED), idempotency_key="call")
        await at.sim.deploy(new := app("user: str, channel='mail'", []))
        for ff in (new, at.stranger):
            for key in ("object", "call"):
                assert (await ff.submit("notify", NAMED, idempotency_key=key)).duplicate


@pytest.mark.slow
async def test_documents_and_commands_can_name_arguments_that_could_be_the_first():
    calls, call, text = [], {"kind": "notify", "arguments": NAMED}, json.dumps(NAMED)
    async with deployed(app("user, channel='mail'", calls)) as at:
        one, two = (run.execution_id for run in await at.ff.submit_many("notify", ["u1", "u2"]))
        await at.sim.advance(3_700)
        await at.post("/v1/runs", call)
        await at.post("/v1/graphs", {"kind": "f", "members": {"m": call}})
        await at.post("/v1/schedules", call | {"name": "s", "every_ms": 3_600_000})
        await at.post(f"/v1/runs/{quote(one)}/replay", {"arguments": NAMED, "keep_journal": False})
        await at.command("submit", "notify", text, "--arguments")
        await at.command("schedule", "create", "t", "notify", text, "--every", "1h", "--arguments")
        await at.command("fork", two, "begin", "--input", text, "--arguments")
        await at.command("replay", two, "--from-start", "--input", text, "--arguments")
        for wrong in ({"input": 1}, {"arguments": ["u7"]}, {"arguments": {"name": "u7"}}):
            with pytest.raises(Refused, match="invalid_input"):
                await at.post("/v1/runs", call | wrong)
        await at.sim.advance(7_200)
        schemas = (await at.http.get("/v1/openapi.json")).json()["components"]["schemas"]
    assert calls[2:] == [NAMED] * 8
    assert schemas["notify.arguments"]["properties"].keys() == NAMED.keys()


async def send_form(at, address, changes):
    at.http.headers["Sec-Fetch-Site"] = "same-origin"
    response = await (await open_form(at.http, address)).send(at.http, changes)
    assert response.status_code == 303, response.text
    await at.sim.advance(3_700)


@pytest.mark.parametrize(
    ("first", "fields", "value"),
    [
        ("to: str", {"input": "u7"}, "u7"),
        ("to: dict", {"input": '{"to": 1}'}, {"to": 1}),
        ("to: Notice", {"input.user": "u7"}, Notice("u7")),
        ("to: int = 5", {}, 5),
    ],
)
async def test_the_page_starts_a_run_with_optional_arguments(first, fields, value):
    calls = []
    async with deployed(app(f"{first}, channel: str = 'mail', dry_run: bool = True", calls)) as at:
        await send_form(at, "/ui/start?kind=notify", fields)
        await send_form(at, "/ui/start?kind=notify", fields | {"input.arguments.channel": "sms"})
    assert calls == [{"to": value, "channel": channel, "dry_run": True} for channel in ("mail", "sms")]


@pytest.mark.slow
async def test_the_page_corrects_an_optional_argument_and_keeps_the_first():
    calls = []
    async with deployed(app("day: datetime, channel: str = 'mail'", calls)) as at:
        address = f"/ui/executions/{quote((await at.ff.submit('notify', NOON)).execution_id)}/replay"
        await at.sim.advance(3_700)
        await send_form(at, address, {"reason": "r", "input.arguments.channel": "sms"})
        await send_form(at, address, {"reason": "r", "input.channel": "fax"})
    assert repr(calls) == repr([{"day": NOON, "channel": channel} for channel in ("mail", "sms", "fax")])


async def test_the_page_corrects_arguments_by_name_after_a_default_is_added():
    calls = []
    async with deployed(app("user: dict, channel: str", calls)) as at:
        run = await at.stranger.submit("notify", {"user": {}, "channel": "sms"})
        await finish(at, app("user: dict, channel: str = 'mail'", calls))
        await send_form(
            at, f"/ui/executions/{quote(run.execution_id)}/replay", {"reason": "r", "input.channel": "fax"}
        )
    assert calls == [{"user": {}, "channel": channel} for channel in ("sms", "fax")]


def test_a_bound_argument_never_names_arguments():
    with pytest.raises(InvalidInput, match="argument 'user'"):
        app("user: str, channel='mail'", []).handlers["notify"].bind(NAMED)
