"""A task is shown and corrected as its name and arguments, on the page, the command line and the API."""

import datetime as dt
import decimal
import json
import uuid
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import httpx
import pytest
from celery import chain, signals

from flowfabric import errors, sync
from flowfabric.cli import main
from flowfabric.codec import Encrypt
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.core.payloads.celery_messages import corrected_message, task_call
from flowfabric.integrations.celery import attach
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from tests.server.ui.html_forms import HtmlForm
from tests.server.ui.reading import text
from tests.support.polling import block_until

pytestmark = pytest.mark.slow

SECRET = "s3cret-4111"
HIDDEN = {"args": (SECRET, 5), "kwargs": {"to": "XXX"}, "argsrepr": "('****', 5)"}
WHEN = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path / 'work.db'}"


@pytest.fixture
def ff(url):
    with sync.FlowFabric(url) as made:
        yield made


def define_charge(app, ff, did):
    attach(app, ff)

    @app.define(bind=True)
    def charge(self, *args, **kwargs):
        did.append((args, kwargs, self.request.argsrepr, self.request.kwargsrepr))
        if kwargs.get("to") == "later" and not self.request.retries:
            self.retry(countdown=0, throw=False)
        if kwargs.get("to") == "never":
            self.retry(countdown=3_600, kwargs={}, max_retries=1)
        if kwargs.get("to") == "XXX":
            raise ValueError("unknown currency")

    return charge


@pytest.fixture
def charge(app, ff, did):
    return define_charge(app, ff, did)


@pytest.fixture
def shell(url, capsys):
    def shell(*words):
        capsys.readouterr()
        code = main(["--url", url, *words])
        return code, "".join(capsys.readouterr())

    return shell


@contextmanager
def served(ff, role="admin"):
    service = Service(ff._app.engine, ServerOptions(tokens=(entry_for(role, "ana", (Role(role),), None),)))
    headers = {"Sec-Fetch-Site": "same-origin", "Authorization": f"Bearer {role}"}
    transport = httpx.ASGITransport(app=make_app(service))
    client = httpx.AsyncClient(
        transport=transport, base_url="http://localhost", headers=headers, follow_redirects=True
    )

    def send(method, address, **options):
        return ff._portal.call(lambda: client.request(method, address, **options))

    send("POST", "/ui/sign-in", data={"token": role})
    yield SimpleNamespace(get=partial(send, "GET"), post=partial(send, "POST"))
    service.close()


def run_of(ff, result):
    return next(iter(ff.runs(kind="charge", tags={"celery_id": result.id})))


def stored(ff, result):
    return ff.engine.execute(ReadRunArgs(execution_id=run_of(ff, result).execution_id, with_input=True)).input


def work(ff):
    with ff.worker():
        block_until(lambda: not ff.runs(state="open").count())


def page_of(run):
    return f"/ui/executions/{run.execution_id}"


def test_arguments_that_celery_only_shortens_are_not_taken_for_hidden_ones(ff, charge):
    typed = [WHEN, WHEN.date(), decimal.Decimal("1.10"), uuid.UUID(int=7), b"raw"]
    for value in (
        *typed,
        "it's a\nline \\ Zoë",
        [None, True, 1.5, (1,), {}, ""],
        {1: {"b": {"c": {"d": [1]}}}},
        [[[(1,)]]],
        list(range(900)),
        "word " * 900,
        "x" * 5_000,
        [{"id": number, "at": WHEN, "name": f"item {number}"} for number in range(99)],
        *(["y" * pad, *typed[:4] * 20] for pad in range(0, 130, 7)),
    ):
        call = task_call(stored(ff, charge.delay(value, 7, last=value, more=1)))
        assert call.texts == {}, value


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({}, "charge()"),
        (
            {"args": (1, "Zoë"), "kwargs": {"sum": decimal.Decimal("1.10")}},
            "charge(1, 'Zoë', sum=Decimal('1.10'))",
        ),
        ({"args": (1,), "kwargs": {"a": 2}, "compression": "gzip"}, "charge(1, a=2)"),
        ({"args": (1,), "kwargs": {"a": 2}, "compression": "bzip2"}, "charge(1, kwargs={'a': 2})"),
        ({"args": (1,), "serializer": "yaml"}, "charge(1)"),
        (HIDDEN, "charge('****', 5, to='XXX')"),
        ({"args": (SECRET, 5), "argsrepr": "('****', ..."}, "charge('****', ...)"),
        ({**HIDDEN, "serializer": "yaml"}, "charge('****', 5, kwargs={'to': 'XXX'})"),
        ({"kwargs": {"pin": SECRET}, "kwargsrepr": "<hidden>"}, "charge(kwargs=<hidden>)"),
    ],
)
def test_a_message_is_shown_as_a_call(ff, charge, options, line):
    assert task_call(stored(ff, charge.apply_async(**options))).line() == line


@pytest.mark.parametrize("rest", ["", "word " * 900], ids=["whole", "cut"])
def test_arguments_that_a_signals_receiver_hides_are_not_shown(ff, charge, rest):
    def hide(headers, **_):
        headers["argsrepr"] = headers["argsrepr"].replace(SECRET, "***")

    signals.before_task_publish.connect(hide, weak=False)
    assert task_call(stored(ff, charge.delay(SECRET, rest))).line().startswith("charge('***', '")


def test_every_screen_shows_the_call_without_its_hidden_arguments(ff, charge, shell):
    failed, cancelled = charge.apply_async(**HIDDEN), charge.apply_async(**HIDDEN)
    run_of(ff, cancelled).cancel()
    work(ff)
    run, [hook] = run_of(ff, failed), ff.runs(kind="celery.report:celery")
    screens = [page_of(one) + end for one in (run, hook) for end in ("", "/replay")]
    with served(ff) as client:
        pages = [client.get(one).text for one in ("/ui/executions", "/ui/replay?state=failed", *screens)]
    shown = [shell("show", one.execution_id, *more)[1] for one in (run, hook) for more in ((), ("--all",))]
    for page in (*map(text, pages), *shown):
        assert "'****', 5" in page
        assert "lang" not in page
        assert "Start from" not in page
    assert SECRET not in "".join((*pages, *shown))


def test_a_reader_gets_no_hidden_argument_from_the_api(ff, charge):
    own, plain = charge.apply_async(**HIDDEN), charge.delay("plain")
    chained = chain(charge.s(), charge.s(SECRET).set(argsrepr="(hidden)")).delay().parent
    with served(ff, "read") as client:
        answers = [
            client.get(f"/v1/runs/{run_of(ff, one).execution_id}").text for one in (own, chained, plain)
        ]
        assert client.get("/v1/runs", params={"contains": SECRET}).json()["runs"] == []
    assert [("charge" in answer, SECRET in answer) for answer in answers] == [(True, False)] * 3
    assert "plain" in json.loads(answers[2])["input"]["body"]


def test_a_retry_that_is_a_new_run_hides_its_arguments_too(ff, charge, shell):
    result = charge.apply_async(**{**HIDDEN, "kwargs": {"to": "later"}})
    work(ff)
    code, printed = shell("show", result.id)
    assert (code, SECRET in printed) == (0, False)
    assert "has 2 runs; using the newest" in printed
    code, printed = shell("replay", result.id)
    assert (code, "Nothing was changed" in printed) == (2, True)


def test_the_replay_dialog_corrects_the_arguments_and_keeps_the_hidden_ones(ff, charge, did):
    result = charge.apply_async(**HIDDEN)
    work(ff)
    with served(ff) as client:
        form = HtmlForm(client.get(page_of(run_of(ff, result)) + "/replay").text)
        assert form.values.keys() == {"input.args", "input.kwargs", "schema", "seen", "request", "reason"}
        values = form.values | {"reason": "typo"}
        refused = HtmlForm(client.post(form.action, data=values | {"input.kwargs": "to=EUR"}).text)
        assert list(refused.errors) == ["input.kwargs"]
        assert client.post(form.action, data=values | {"input.kwargs": '{"to": "EUR"}'}).status_code == 200
    work(ff)
    assert did[1:] == [((SECRET, 5), {"to": "EUR"}, "('****', 5)", "{'to': 'EUR'}")]


@pytest.mark.parametrize("way", ["command", "api", "python", "message"])
def test_a_correction_renews_the_description_and_keeps_the_chain(ff, charge, did, shell, way):
    result = chain(
        charge.s(1, to="XXX").set(compression=None if way == "message" else "gzip"), charge.si(3)
    )()
    work(ff)
    run, new = run_of(ff, result.parent), {"args": [2], "kwargs": {}}
    if way == "command":
        assert shell("replay", result.parent.id, "--input", json.dumps(new))[0] == 0
    elif way == "api":
        with served(ff) as client:
            assert client.post(f"/v1/runs/{run.execution_id}/replay", json={"input": new}).is_success
    elif way == "python":
        run.replay(input=new)
    else:
        message = json.loads(stored(ff, result.parent))
        run.replay(input=message | {"body": json.dumps([[2], {}, json.loads(message["body"])[2]])})
    work(ff)
    assert did[1:] == [((2,), {}, "(2,)", "{}"), ((3,), {}, "[3]", "{}")]


def test_an_encrypted_message_is_corrected_too_and_stays_hidden(app, did):
    with sync.FlowFabric("memory://", codec=Encrypt({"one": b"k" * 32})) as ff:
        result = define_charge(app, ff, did).apply_async(**HIDDEN)
        work(ff)
        run_of(ff, result).replay(input={"args": ["other"], "kwargs": {}})
        work(ff)
    assert did[1:] == [(("other",), {}, "('***',)", "{}")]


def test_a_correction_that_no_worker_could_read_changes_nothing(ff, charge):
    result = charge.delay(1)
    run, before = run_of(ff, result), stored(ff, result)
    run.cancel()
    bodies = [json.loads(before) | {"body": body} for body in ("not JSON", "[1]", "[{}, [], null]")]
    for wrong in (*bodies, [1], {}, {"args": 1}, {"kwargs": []}, {"arg": []}, {"headers": {}}):
        with pytest.raises(errors.InvalidInput):
            run.replay(input=wrong)
    assert (stored(ff, result), run.view().generation) == (before, 0)
    with pytest.raises(errors.InvalidInput, match="Only arguments in JSON"):
        corrected_message(stored(ff, charge.apply_async(serializer="yaml")), b'{"args":[]}', "json")


def test_a_tasks_id_finds_its_run_but_not_its_report(ff, charge, shell):
    result, named = charge.delay(1), charge.apply_async(task_id="order-7")
    assert shell("cancel", result.id)[0] == 0
    assert run_of(ff, result).execution_id in shell("show", result.id)[1]
    code, printed = shell("show", str(uuid.uuid4()))
    assert (code, "nor the id of a Celery task" in printed) == (2, True)
    with served(ff) as client:
        for one in (result, named):
            found = client.get("/ui/search", params={"q": one.id})
            assert found.url.path.endswith(run_of(ff, one).execution_id[-36:])


def test_a_reader_gets_no_hidden_argument_from_a_retrys_note_or_a_nested_signature(ff, charge):
    retried = run_of(ff, charge.apply_async(**{**HIDDEN, "kwargs": {"to": "never"}}))
    nested = run_of(ff, charge.delay(charge.s(SECRET).set(argsrepr="(hidden)")))
    with ff.worker():
        block_until(lambda: retried.view().notes_version and nested.state() == "completed")
    addresses = [
        f"/v1/runs/{retried.execution_id}/notes/celery",
        f"/v1/runs/{nested.execution_id}",
        "/ui/executions",
        "/ui/export?format=jsonl",
    ]
    for role, shown in (("admin", [True, True, False, True]), ("read", [False] * 4)):
        with served(ff, role) as client:
            assert [SECRET in client.get(address).raise_for_status().text for address in addresses] == shown
            notes = client.post("/v1/commands/read_notes", json={"execution_id": retried.execution_id})
            assert (len(notes.raise_for_status().text) > 100) == (role == "admin")
