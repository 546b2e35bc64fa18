"""The app of a task backend starts on first use."""

import io
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import Context
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.test import override_settings

from flowfabric import Every, errors, sync
from flowfabric.engine.ids import new_execution_id, new_uuid4
from flowfabric.integrations.django import backend
from flowfabric.testing import simulate
from tests.integrations.django_project import configure

pytestmark = [pytest.mark.server, pytest.mark.slow]

app = None


@pytest.fixture
def ff(tmp_path, monkeypatch):
    """An app that the settings name, and whose backend Django has not created yet."""
    configure()
    monkeypatch.setitem(globals(), "app", sync.FlowFabric(f"sqlite:///{tmp_path}/work.db"))
    app.handler(name="mail")(lambda: "sent")
    own = {"BACKEND": f"{backend.__name__}.FlowFabricBackend", "OPTIONS": {"app": f"{__name__}.app"}}
    monkeypatch.setattr(backend, "_apps", {})
    with override_settings(TASKS={"default": own}):
        yield app
        backend.backend_of("default").stop()


def submit_flow(ff):
    flow = ff.flow("one")
    flow.add("mail")
    ff.submit_flow(flow)


def approve(ff):
    with pytest.raises(errors.ExecutionNotFound):
        ff.run(new_execution_id()).approve(by="ana")


def pause_schedule(ff):
    with pytest.raises(errors.ScheduleNotFound):
        ff.schedule("hourly").pause()


def within(ff):
    with pytest.raises(errors.UnusableConnection):
        ff.within(object())


USES = {
    "run": approve,
    "retention": lambda ff: ff.retention(),
    "set_retention": lambda ff: ff.set_retention(60, failed_retention=60),
    "unset_retention": lambda ff: ff.unset_retention(),
    "approvals": lambda ff: list(ff.approvals()),
    "budget": lambda ff: ff.budget("tokens"),
    "create_budget": lambda ff: ff.create_budget("tokens", hard={"tokens": 1}),
    "create_quota": lambda ff: ff.create_quota("few", max_concurrent=1),
    "create_schedule": lambda ff: ff.create_schedule("hourly", Every(timedelta(hours=1)), "mail"),
    "declarations": lambda ff: ff.declarations(),
    "disable_lane": lambda ff: ff.disable_lane("default"),
    "drain_lane": lambda ff: ff.drain_lane("default"),
    "engine": lambda ff: ff.engine.subscribe(),
    "flow_run": lambda ff: ff.flow_run(new_uuid4()),
    "kinds": lambda ff: ff.kinds(),
    "pause_lane": lambda ff: ff.pause_lane("default"),
    "quota": lambda ff: ff.quota("few"),
    "resume_lane": lambda ff: ff.resume_lane("default"),
    "runs": lambda ff: ff.runs().count(),
    "schedule": pause_schedule,
    "schedules": lambda ff: ff.schedules(),
    "state": lambda ff: ff.state("lock"),
    "submit": lambda ff: ff.submit("mail"),
    "submit_flow": submit_flow,
    "submit_many": lambda ff: ff.submit_many("mail", [None]),
    "subscribe": lambda ff: ff.subscribe(),
    "within": within,
    "worker": lambda ff: ff.worker(),
}


def test_every_method_is_listed():
    public = {name for name in vars(sync.FlowFabric) if not name.startswith("_")}
    assert public - set(USES) == {"migrate", "on_start", "run_worker", "start", "stop"}


@pytest.mark.parametrize("name", USES)
def test_any_first_use_starts_the_app(ff, name, tmp_path):
    USES[name](ff)
    assert (tmp_path / "work.db").exists()


def test_concurrent_first_uses_start_it_once(ff):
    starts = []
    ff.on_start(lambda: starts.append(ff.runs().count()))
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: ff.submit("mail"), range(8)))
    assert (len(starts), ff.runs().count()) == (1, 8)


@pytest.mark.realtime
def test_a_use_during_the_start_waits_for_on_start(ff):
    others = []

    @ff.on_start
    def declare():
        others.append(threads.submit(Context().run, ff.submit, "mail", budgets=["tokens"]))
        wait(others, timeout=0.3)
        ff.create_budget("tokens", hard={"tokens": 1})

    with ThreadPoolExecutor(1) as threads:
        ff.submit("mail")
    assert others[0].result().state() == "waiting"


def test_it_starts_after_a_failed_start_a_stop_and_a_management_command(ff):
    divisors = [1, 0]
    ff.on_start(lambda: divisors and 1 / divisors.pop())
    with pytest.raises(ZeroDivisionError):
        ff.submit("mail")
    run = ff.submit("mail")
    ff.stop()
    call_command("flowfabric", "list", stdout=io.StringIO())
    assert run.state() == "waiting"


def test_a_simulation_and_lazy_handles_leave_the_store_closed(ff, tmp_path):
    runs, _ = ff.runs(), ff.schedule("hourly")
    with simulate(ff):
        assert (ff.submit("mail").result(), runs.count()) == ("sent", 1)
    assert not (tmp_path / "work.db").exists()


def test_a_block_still_closes_the_store(ff):
    with ff:
        ff.submit("mail")
    assert not ff._portal.is_open


def test_another_app_must_be_started(ff):
    with pytest.raises(RuntimeError, match="not started"):
        sync.FlowFabric("memory://").submit("mail")
