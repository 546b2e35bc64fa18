"""Sending a submission or a correction through Python, HTTP or the command line."""

import asyncio
import base64
import io
import json
import tempfile
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from unittest import mock
from urllib.parse import quote

import msgspec

from flowfabric import Every, FlowFabricError
from flowfabric.cli import main
from flowfabric.contracts.options import OPTIONS
from tests.campaigns.submissions.cases import INTERFACES, Computed

PERIOD = 600
SCHEDULE = "often"


class Refused(Exception):
    """An interface has refused a request."""


class Interfaces:
    """The ways into one simulation. As in production, the server and the command line have no codecs.

    Attributes:
        ff: the app.
        stranger: an app with the same codecs and no handlers.
        engine: an engine without codecs.
        http: a client of a server on that engine.
    """

    def __init__(self, sim, ff, stranger, engine, http):
        self.sim, self.ff, self.stranger, self.engine, self.http = sim, ff, stranger, engine, http

    async def submit(self, kind, shape, submission):
        """Return the run's id, or None for a schedule."""
        medium, subject = submission.interface.split()[0], INTERFACES[submission.interface]
        options = dict(submission.options)
        options |= {"budgets": {"budgets": ["missing"]}, "quota": {"quota": "missing"}}.get(
            submission.flaw, {}
        )
        if medium == "python":
            return await refusing(self.submit_in_python(kind, shape, submission, options))
        value = plain_input(shape, submission)
        document = {"kind": kind, "input": value, **self.members(options, subject)}
        flow = {"kind": "flow", "members": {"only": document}}
        match medium, subject:
            case "http", "run":
                return (await self.post("/v1/runs", document))["execution_id"]
            case "http", "schedule":
                await self.post("/v1/schedules", document | {"name": SCHEDULE, "every_ms": PERIOD * 1_000})
            case "http", "member":
                return (await self.post("/v1/graphs", flow))["members"]["only"]
            case "cli", "run":
                return (await self.command("submit", kind, json.dumps(value), *flags(options))).strip()
            case "cli", "schedule":
                words = "create", SCHEDULE, kind, json.dumps(value), "--every", f"{PERIOD}s"
                await self.command("schedule", *words, *flags(options))
            case "cli", "member":
                with tempfile.TemporaryDirectory() as folder:
                    (path := Path(folder, "flow.json")).write_text(json.dumps(flow))
                    printed = await self.command("flow", "submit", str(path), "--json")
                return json.loads(printed)["members"]["only"]
        return None

    async def submit_in_python(self, kind, shape, submission, options):
        app, target = self.ff, (kind, plain_input(shape, submission))
        if submission.interface == "python by name":
            app = self.stranger
        elif submission.flaw != "input":
            target = (bound_call(app.handlers[kind], shape, submission.call),)
        options = python_options(options, shape)
        match INTERFACES[submission.interface]:
            case "schedule":
                await app.create_schedule(SCHEDULE, Every(PERIOD), *target, **options)
                return None
            case "member":
                flow = app.flow("flow")
                flow.add(*target, name="only", **options)
                return (await app.submit_flow(flow)).member("only").execution_id
        return (await app.submit(*target, **options)).execution_id

    async def correct(self, door, execution_id, kind, shape, correction, *, is_by_name):
        """Replay or fork a run with a new input, and return the id of the run that gets it.

        ``is_by_name`` says that the stored input is an object of arguments, as which a user edits it.
        """
        options, value = correction.options, plain_input(shape, correction)
        if is_by_name and correction.interface != "python":
            value = {"order": value, "dry_run": bool(correction.call.dry_run)}
        match correction.interface, door:
            case (("python" | "python by name"), _):
                if correction.interface == "python" and not correction.flaw:
                    value = bound_call(self.ff.handlers[kind], shape, correction.call)
                run = (self.ff if correction.interface == "python" else self.stranger).run(execution_id)
                if door == "fork":
                    return (await refusing(run.fork("finish", input=value, **options))).execution_id
                await refusing(run.replay(input=value, **options))
            case "http", "fork":
                command = {
                    "execution_id": execution_id,
                    "step": "finish",
                    "input_payload": base64.b64encode(json.dumps(value).encode()).decode(),
                    "payload_encoding": "json+arguments" if is_by_name else "json",
                }
                return (await self.post("/v1/commands/fork_execution", command | options))["execution_id"]
            case "http", _:
                await self.post(
                    f"/v1/runs/{quote(execution_id, safe='')}/replay", {"input": value, **options}
                )
            case "cli", _:
                words = ("fork", execution_id, "finish") if door == "fork" else ("replay", execution_id)
                words += tuple(f"--{name.replace('_', '-')}" for name, one in options.items() if one is True)
                words += ("--from-start",) * (options.get("keep_journal") is False)
                printed = await self.command(*words, "--input", json.dumps(value), *flags(options))
                return printed.strip() if door == "fork" else execution_id
        return execution_id

    def members(self, options, subject):
        """Return options as a JSON document spells them."""
        members = {}
        for option in (option for option in OPTIONS if option.name in options):
            name, value = option.spellings[subject], options[option.name]
            if name.endswith("_ms"):
                value *= 1_000
            elif name.endswith("_at"):
                value = round((self.sim.now.timestamp() + value) * 1_000)
            elif option.form == "duration":
                value = f"{value}s"
            members[name] = msgspec.to_builtins(value)
        return members

    async def post(self, path, document):
        response = await self.http.post(path, json=document)
        assert not response.is_server_error, response.text
        if response.is_error:
            raise Refused(response.text)
        return response.json()

    async def command(self, *words):
        """Run a command line in a thread, on the simulation's engine, and return what it printed."""
        engine, out, err = Forwarder(self.engine), io.StringIO(), io.StringIO()
        with (
            mock.patch("flowfabric.cli.session.server_engine", return_value=engine),
            redirect_stdout(out),
            redirect_stderr(err),
        ):
            code = await asyncio.to_thread(
                main, ["--url", "http://localhost", "--namespace", "default", *words]
            )
        assert "[internal_error]" not in err.getvalue(), err.getvalue()
        if code:
            raise Refused(err.getvalue())
        return out.getvalue()


class Forwarder:
    """An engine for the command line's event loop, which passes each call to the simulation's loop."""

    def __init__(self, engine):
        self.engine, self.loop = engine, asyncio.get_running_loop()

    def __getattr__(self, name):
        def call(*args, **kwargs):
            work = getattr(self.engine, name)(*args, **kwargs)
            return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self.loop))

        return call

    async def start(self):
        """The simulation has started the engine."""

    async def stop(self):
        """The simulation stops the engine."""


async def refusing(call):
    try:
        return await call
    except FlowFabricError as error:
        raise Refused(f"{error} [{error.code}]") from error


def plain_input(shape, submission):
    """Return the input as a caller without the handler writes it. A single dict leaves no room for more."""
    call = submission.call
    order = {"account": call.account, "cents": call.cents}
    if submission.flaw == "input":
        return "neither an order nor its arguments"
    if shape == "single":
        return order
    order |= {} if call.dry_run is None else {"dry_run": call.dry_run}
    return [order] if shape == "list" else order


def bound_call(handler, shape, call):
    order = {"account": call.account, "cents": call.cents}
    named = {} if call.dry_run is None else {"dry_run": call.dry_run}
    if shape == "list":
        return handler.bind([order | named])
    return handler.bind(order, **named) if shape == "single" else handler.bind(**order, **named)


def python_options(options, shape):
    return {name: one.option(shape) if isinstance(one, Computed) else one for name, one in options.items()}


def flags(options):
    """Yield options as the command line spells them."""
    for option in (option for option in OPTIONS if option.name in options):
        value = options[option.name]
        match option.form:
            case "tags" | "amounts":
                texts = [f"{key}={item}" for key, item in value.items()]
            case "names":
                texts = value
            case "duration":
                texts = [f"{value}s"]
            case "policy":
                texts = [msgspec.json.encode(value).decode()]
            case _:
                texts = [str(value)]
        for text in texts:
            yield from (option.flag.name, text)
