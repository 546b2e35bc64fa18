"""Django's Tasks API on our backend, with the store in Django's database and apart from it."""

import math
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from http import HTTPStatus
from importlib import import_module
from unittest.mock import Mock

import django
import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.utils import timezone
from django.utils.safestring import mark_safe

from flowfabric import SyncTask, sync
from flowfabric.codec import Offload, Unencodable
from flowfabric.engine.ids import new_execution_id
from flowfabric.errors import CodecUnavailable, InvalidInput, StoreUnusable
from flowfabric.integrations.django import FlowFabricBackend, backend, submit
from flowfabric.testing import simulate
from tests.integrations.django_project import configure, ff, tenant

pytestmark = pytest.mark.server

tasks = import_module("django.tasks" if django.VERSION >= (6, 0) else "django_tasks")


def current_tenant():
    return tenant.get(None)


def enqueue_division():
    with transaction.atomic():
        return tasks.task(divide).enqueue(1, by=1).id


def divide(a, *, by):
    return a / by


def own_priority(context):
    return {None: context.task_result.task.priority}


def describe(*args):
    return repr(args)


def too_large():
    return "x" * 2**21


def leave():
    sys.exit(3)


async def second_try(context):
    if context.attempt == 1:
        raise ImproperlyConfigured
    return context.task_result.id


def enqueue_in_each_try(context):
    enqueued = tasks.task(divide).enqueue(1, by=1)
    enqueued.refresh()
    return 1 / (context.attempt - 1)


@pytest.fixture(scope="module", autouse=True)
def project():
    configure()
    yield
    connection.close()
    for one in tasks.task_backends.all():
        one.stop()


def finish(*results, **options):
    """Run a worker until these tasks have ended."""
    with ff:
        worker = ff.worker(**options)
        thread = threading.Thread(target=ff._portal.call, args=[worker.run])
        thread.start()
        try:
            for result in results:
                ff.run(result.id).wait()
                result.refresh()
        finally:
            worker.stop()
            thread.join()


@pytest.mark.parametrize("alias", ["default", "joined"])
def test_only_tasks_of_committed_blocks_exist(alias):
    task = tasks.task(divide, backend=alias)
    with transaction.atomic():
        with suppress(LookupError), transaction.atomic():
            undone = task.enqueue(1, by=1)
            raise LookupError
        kept = task.enqueue(2, by=1)
        with pytest.raises(backend.exceptions.TaskResultDoesNotExist):
            kept.refresh()
    found = task.get_result(kept.id)
    assert (found.status, found.args, found.kwargs) == ("READY", [2], {"by": 1})
    with pytest.raises(backend.exceptions.TaskResultDoesNotExist):
        undone.refresh()


@pytest.mark.parametrize("alias", ["default", "joined"])
def test_a_task_that_cannot_be_submitted_is_refused_before_the_commit(alias):
    task = tasks.task(divide, backend=alias)
    with transaction.atomic():
        with pytest.raises(InvalidInput, match="input_payload"):
            task.enqueue("x" * 2**21, by=1)
        with pytest.raises(Unencodable):
            task.enqueue("\ud800", by=1)
        kept = task.enqueue(mark_safe("<b>"), by=math.inf)
    found = task.get_result(kept.id)
    assert (found.args, found.kwargs) == (["<b>"], {"by": math.inf})


def test_with_a_codec_the_size_of_a_task_counts_after_it(tmp_path, monkeypatch):
    task = tasks.task(divide, backend="default")
    with sync.FlowFabric("memory://", codec=Offload(tmp_path)) as offloading:
        monkeypatch.setattr(FlowFabricBackend, "started", lambda _: offloading)
        assert task.get_result(task.enqueue("x" * 2**21, by=1).id).args == ["x" * 2**21]


def test_a_task_is_not_undecodable_while_its_bucket_is_down(tmp_path, monkeypatch):
    def fail(*_):
        raise ConnectionError

    task = tasks.task(divide, backend="default")
    with sync.FlowFabric("memory://", codec=Offload(tmp_path, above=0)) as offloading:
        monkeypatch.setattr(FlowFabricBackend, "started", lambda _: offloading)
        monkeypatch.setattr(Offload, "decode", fail)
        result = task.enqueue(1, by=1)
        with pytest.raises(CodecUnavailable):
            task.get_result(result.id)


def test_a_queue_that_cannot_be_a_lane_is_refused_before_the_commit():
    with transaction.atomic(), pytest.raises(InvalidInput, match="lane_id"):
        tasks.task(divide).using(queue_name="q" * 65).enqueue(1, by=1)


def test_in_djangos_database_a_task_needs_nothing_to_run_after_the_commit():
    task = tasks.task(divide, backend="joined")
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)  # later hooks are lost, as in a crash
        result = task.enqueue(1, by=1)
    assert task.get_result(result.id).status == "READY"


@pytest.mark.essential
def test_a_task_sends_its_signals_and_keeps_its_value():
    heard = []

    def listen(task_result, **_):
        heard.append((task_result.id, task_result.status))

    for name in ("task_enqueued", "task_started", "task_finished"):
        getattr(backend.signals, name).connect(listen)
    finish(result := tasks.task(divide).enqueue(6, by=3))
    assert result.return_value == 2
    assert result.started_at <= result.finished_at <= timezone.now()
    assert [status for one, status in heard if one == result.id] == ["READY", "RUNNING", "SUCCESSFUL"]


@pytest.mark.realtime
@pytest.mark.slow
def test_each_failed_attempt_leaves_its_error():
    failed, retried = (
        tasks.task(divide).enqueue(1, by=0),
        tasks.task(second_try, takes_context=True).enqueue(),
    )
    finish(failed, retried)
    assert (failed.status, failed.attempts) == ("FAILED", 2)
    assert [error.exception_class for error in failed.errors] == [ZeroDivisionError] * 2
    assert "return a / by" in failed.errors[0].traceback
    assert retried.return_value == retried.id
    assert [error.exception_class for error in retried.errors] == [ImproperlyConfigured]


@pytest.mark.realtime
@pytest.mark.slow
def test_an_enqueue_inside_a_task_is_not_journalled():
    result = tasks.task(enqueue_in_each_try, takes_context=True).enqueue()
    finish(result)
    assert (result.status, result.attempts) == ("SUCCESSFUL", 2)


@pytest.mark.realtime
@pytest.mark.slow
def test_a_task_that_exits_is_logged_as_failed(caplog):
    finish(result := tasks.task(leave).enqueue())
    assert (result.status, result.errors[0].exception_class) == ("FAILED", SystemExit)
    logged = [one for one in caplog.records if one.name.startswith("django") and one.exc_info]
    assert {one.exc_info[0] for one in logged if result.id in one.message} == {SystemExit}


def test_queue_priority_and_run_after_reach_the_execution():
    task = tasks.task(divide).using(
        queue_name="mail", priority=-5, run_after=timezone.now() + timedelta(hours=1)
    )
    result = task.enqueue(1, by=1)
    info = ff.engine.execute(backend.ReadExecutionInfoArgs(execution_id=result.id))
    assert (info.lane_id, info.priority, info.public_state) == ("mail", 95, "delayed")


def test_an_id_that_belongs_to_no_task_has_no_result():
    other = tasks.default_task_backend.started().submit("math.floor", {"args": [1], "kwargs": {}})
    for result_id in ("seven", new_execution_id(), other.execution_id):
        with pytest.raises(backend.exceptions.TaskResultDoesNotExist):
            tasks.default_task_backend.get_result(result_id)


@pytest.mark.parametrize(
    "options", [{"retrys": 1}, {"app": "math.pi"}, {"app": f"{__name__}.ff", "url": "x"}]
)
def test_wrong_options_are_refused(options):
    with pytest.raises(ImproperlyConfigured, match=r"TASKS\['other'\]"):
        FlowFabricBackend("other", {"OPTIONS": options})


@pytest.mark.parametrize(("ignored", "count"), [([], 1), (["options_ignored"], 0)])
def test_the_option_ignore_warnings_silences_codes(ignored, count):
    app = FlowFabricBackend("quiet", {"OPTIONS": {"ignore_warnings": ignored}}).ff

    @app.handler
    def tick(task: SyncTask) -> None:
        task.with_options(retries=1).sleep(1)

    with simulate(app) as sim:
        app.submit("tick").result()
    assert len(sim.warnings) == count


@pytest.mark.parametrize(("strict", "state"), [(None, "waiting"), (False, "completed")])
def test_the_option_strict_applies_to_the_apps_handlers(strict, state):
    app = FlowFabricBackend("other", {"OPTIONS": {"strict": strict}}).ff

    @app.handler
    def stamp(task: SyncTask) -> None:
        task.step("stamp", str, sim.now)
        task.sleep(60)

    with simulate(app) as sim:
        run = app.submit(stamp)
        sim.advance(61)
        assert run.state() == state


def test_the_worker_refuses_an_unknown_backend():
    with pytest.raises(CommandError, match="--backend"):
        call_command("flowfabric_worker", backend="other")


def test_the_worker_reports_an_unusable_store_without_a_traceback(monkeypatch):
    tasks.task(current_tenant)
    monkeypatch.setattr(
        "flowfabric.sync.FlowFabric.run_worker", Mock(side_effect=StoreUnusable("it is too new"))
    )
    with pytest.raises(CommandError, match="it is too new"):
        call_command("flowfabric_worker")


def test_a_task_carries_the_values_of_its_enqueue_and_not_of_the_commit():
    task = tasks.task(current_tenant)
    with transaction.atomic():
        without = task.enqueue()
        token = tenant.set("acme")
        carrying = task.enqueue()
        tenant.set(5)
        with pytest.raises(InvalidInput, match="a str in the context variable"):
            task.enqueue()
        tenant.set("later")
    tenant.reset(token)
    finish(without, carrying)
    assert (without.return_value, carrying.return_value) == (None, "acme")


def test_a_task_inherits_the_tenant_of_the_run_that_enqueues_it():
    task = tasks.task(enqueue_division)
    tasks.task(divide)
    with ff:
        run = submit(task.module_path, {"args": [], "kwargs": {}}, tenant="acme")
        finish(result := task.get_result(run.execution_id))
        assert ff.run(result.return_value).view().tenant == "acme"
        finish(tasks.task(divide).get_result(result.return_value))


def test_a_queue_that_no_declaration_names_is_warned_of_once(caplog):
    task = tasks.task(divide)
    for queue in ("default", "urgent", "urgent"):
        task.using(queue_name=queue).enqueue(1, by=1)
    assert [one.split("'")[1] for one in caplog.messages if "declares the queue" in one] == ["urgent"]


def test_a_task_sees_its_priority_and_may_return_any_key_that_json_takes():
    finish(result := tasks.task(own_priority, takes_context=True).using(priority=50).enqueue())
    assert result.return_value == {"null": 50}


def test_a_task_gets_the_value_of_an_enum_member_and_a_key_as_a_string():
    finish(result := tasks.task(describe).enqueue(HTTPStatus.OK, {7: 1}))
    assert result.return_value == "(200, {'7': 1})"


def test_a_result_that_cannot_be_stored_is_not_signalled_as_a_success():
    heard = []

    def listen(task_result, **_):
        heard.append((task_result.id, task_result.status))

    backend.signals.task_finished.connect(listen)
    finish(result := tasks.task(too_large).enqueue())
    assert [status for one, status in heard if one == result.id] == [result.status] == ["FAILED"]


def test_a_task_of_a_retired_queue_runs_and_is_found_but_no_new_one_is_accepted(monkeypatch):
    result = tasks.task(divide).using(queue_name="retired").enqueue(6, by=3)
    monkeypatch.setitem(tasks.task_backends.settings["default"], "QUEUES", ["default"])  # for new threads
    monkeypatch.setattr(tasks.task_backends["default"], "queues", {"default"})
    finish(result, lanes=("retired",))
    found = tasks.default_task_backend.get_result(result.id)
    assert (found.return_value, found.task.queue_name) == (2, "retired")
    with pytest.raises(Exception, match="'retired' is not valid"):
        found.task.enqueue(6, by=3)
