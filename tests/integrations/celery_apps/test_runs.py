"""What becomes of a message as a run: its attempts, its end, its replay, and a worker that stops or dies."""

import asyncio
import logging
import threading
import time
from contextvars import ContextVar

import pytest
from celery import chain, chord, signals
from celery.result import allow_join_result

from flowfabric import FlowFabric, SyncTask, step, sync
from flowfabric.codec import Encrypt
from flowfabric.contracts import CancelExecutionArgs, ClaimBatchArgs, DelayExecutionArgs, RevokeLeaseArgs
from flowfabric.integrations.celery import attach, runs, service
from flowfabric.observability.metrics import Metrics
from flowfabric.testing import simulate
from tests.support.polling import block_until, until

pytestmark = pytest.mark.slow


def runs_of(ff, result):
    """Return the runs of a task, oldest first, without the reports of their ends."""
    found = list(ff.runs(tags={"celery_id": result.id}))
    return [run for run in reversed(found) if not run.view().execution_kind.startswith("celery.report")]


def ended(result):
    block_until(result.ready)
    return result.result


def settled(ff):
    block_until(lambda: not ff.runs(state="open").count())


def claim(ff):
    command = ClaimBatchArgs(
        lanes=("celery",), worker_id="w", worker_instance_id="other", lease_ttl_ms=60_000
    )
    [claimed] = ff.engine.execute(command).claims
    return claimed


def lose_lease(ff):
    ff.engine.execute(RevokeLeaseArgs(execution_id=claim(ff).execution_id, reason="a test"))


@pytest.mark.central
def test_a_canvas_runs_with_one_run_for_each_message_and_no_warning(app, ff, caplog):
    attach(app, ff)

    @app.define
    def add(a, b):
        return a + b

    @app.define
    def double(number):
        return 2 * number

    result = chain(add.s(1, 2), double.s()).delay()
    with ff.worker():
        assert ended(result) == 6
    assert [(run.view().execution_kind, run.state()) for run in ff.runs()] == [
        ("double", "completed"),
        ("add", "completed"),
    ]
    assert not caplog.records


@pytest.mark.central
def test_a_retry_is_a_further_attempt_that_shows_as_failing(app, ff):
    attach(app, ff)

    @app.define(bind=True)
    def fetch(self, page):
        if page < 3:
            raise self.retry((page + 1,), exc=OSError("down"), countdown=600 * (page - 1))
        return page, self.request.retries

    result = fetch.delay(1)
    with ff.worker():
        [run] = runs_of(ff, result)
        block_until(lambda: run.view().total_attempt_count >= 2 and run.state() == "delayed")
        assert [one.execution_id for one in ff.runs(failing=True, reason="down")] == [run.execution_id]
        assert result.state == "RETRY"
        run.run_now()
        assert list(ended(result)) == [3, 2]
    assert [one.view().total_attempt_count for one in runs_of(ff, result)] == [3]


@pytest.mark.central
def test_a_failure_keeps_its_traceback_and_a_replay_runs_the_rest_of_its_chain(app, ff, did, caplog):
    attach(app, ff)

    @app.define(bind=True, max_retries=1)
    def parse(self, text):
        did.append((text, self.request.retries))
        if len(did) < 3:
            raise self.retry(("other",), exc=KeyError("price"), countdown=0)
        return 1

    @app.define
    def store(value):
        did.append("stored")

    result = (parse.s("first") | store.s()).delay()
    with ff.worker():
        settled(ff)
        [run] = ff.runs()  # No hook has run.
        view = run.view()
        assert (run.state(), view.failure_reason) == ("failed", "KeyError: 'price'")
        assert "in parse" in view.failure_traceback
        assert "flowfabric/" not in view.failure_traceback
        assert [record.name for record in caplog.records] == ["celery.app.trace"]
        run.replay()
        block_until(lambda: "stored" in did)
    assert did == [("first", 0), ("other", 1), ("first", 0), "stored"]
    assert app.backend.get_task_meta(result.id, cache=False)["status"] == "SUCCESS"


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({}, 1),
        ({"args": ("x" * 100_000,)}, 2),
        ({"queue": "other"}, 2),
        ({"priority": 5}, 2),
        ({"throw": False}, 2),
        ({"countdown": 40 * 86_400}, 2),
    ],
)
def test_a_retry_that_cannot_be_an_attempt_is_a_new_run_with_the_same_id(app, ff, options, count):
    attach(app, ff, urgent="high")

    @app.define(bind=True)
    def fetch(self, text):
        self.retry(**{"countdown": 600, **options})

    result = fetch.delay("y" * 100_000)
    with ff.worker():
        block_until(lambda: ff.runs(state="delayed").count())
    assert [run.state() for run in runs_of(ff, result)] == ["completed"] * (count - 1) + ["delayed"]


@pytest.mark.parametrize(("arguments", "count"), [(None, 1), (("s3cret-2",), 2)])
def test_a_retry_puts_no_argument_into_the_notes_of_an_app_that_encrypts(app, arguments, count):
    with sync.FlowFabric("memory://", codec=Encrypt({"one": b"k" * 32})) as ff:
        attach(app, ff)

        @app.define(bind=True)
        def charge(self, card):
            if not self.request.retries:
                raise self.retry(arguments, countdown=0)
            return card

        result = charge.apply_async(("s3cret-1",), argsrepr="(hidden)")
        with ff.worker():
            assert ended(result) == f"s3cret-{count}"
        assert ["s3cret" in str(run.notes()) for run in runs_of(ff, result)] == [False] * count


def test_an_operators_cancellation_reaches_the_backend_the_chord_and_the_signal(app, ff, did):
    attach(app, ff)
    signals.task_revoked.connect(lambda request, **_: did.append(request.id), weak=False)

    @app.define
    def part(*_): ...

    result = chord([part.s().set(countdown=600)])(part.s())
    [member] = result.parent.results
    runs_of(ff, member)[0].cancel("not needed")
    with ff.worker():
        ended(result)
    assert (member.state, str(member.result), result.state, did) == (
        "REVOKED",
        "not needed",
        "FAILURE",
        [member.id],
    )


def test_an_error_outside_celery_reaches_the_backend(app, ff):
    attach(app, ff)

    @app.define
    def job(): ...

    result = job.delay()
    app.conf.accept_content, app.conf.result_accept_content = ["yaml"], ["json"]
    with ff.worker():
        assert "ContentDisallowed" in str(ended(result))
    assert (result.state, runs_of(ff, result)[0].state()) == ("FAILURE", "failed")


def test_revoke_needs_no_worker_and_holds_for_later_messages(app, ff, did):
    attach(app, ff)
    job = app.define(did.append)
    result = job.apply_async((1,), countdown=600)
    for _ in range(2):
        result.revoke()
    assert (result.state, runs_of(ff, result)[0].state()) == ("REVOKED", "cancelled")
    job.apply_async((2,), task_id=result.id)
    with ff.worker():
        settled(ff)
    assert (did, [run.state() for run in runs_of(ff, result)]) == ([], ["cancelled"] * 2)


def test_only_the_first_claim_of_a_new_id_reads_no_revocation(app, ff, did, monkeypatch):
    attach(app, ff)
    job, read, request_of = app.define(did.append), [], runs.request_of
    monkeypatch.setattr(runs, "request_of", lambda *given: read.append(given[1:]) or request_of(*given))
    new, chosen, revoked = job.delay(1), job.apply_async((2,), task_id="chosen"), job.delay(3)
    revoked.revoke()
    runs_of(ff, revoked)[0].replay()
    with ff.worker():
        settled(ff)
    assert sorted(did) == [1, 2]
    assert {task_id for task_id, reason in read if reason == "revoked"} == {chosen.id, revoked.id}
    assert new.state == "SUCCESS"


def test_revoke_cancels_no_run_that_a_worker_has_claimed(app, ff, monkeypatch):
    attach(app, ff)
    result, engine = app.send_task("job"), ff._app.engine
    [run], execute = runs_of(ff, result), engine.execute

    async def claim_first(command, **options):
        if isinstance(command, CancelExecutionArgs) and command.execution_id == run.execution_id:
            await execute(
                ClaimBatchArgs(lanes=("celery",), worker_id="w", worker_instance_id="w", lease_ttl_ms=60_000)
            )
        return await execute(command, **options)

    monkeypatch.setattr(engine, "execute", claim_first)
    result.revoke()
    assert (run.state(), result.state) == ("active", "PENDING")


def test_revoke_leaves_a_finished_task_alone(app, ff, did):
    attach(app, ff)
    with_result = app.define(did.append)
    with ff.worker():
        ended(result := with_result.delay(1))
    result.revoke(terminate=True)
    assert app.backend.get_task_meta(result.id, cache=False)["status"] == "SUCCESS"


@pytest.mark.realtime
def test_a_task_in_a_thread_is_not_terminated_and_the_worker_says_so(app, ff, caplog, monkeypatch):
    monkeypatch.setattr(runs, "WATCH_S", 0.01)
    monkeypatch.setattr(service, "WATCH_S", 0.01)
    attach(app, ff)
    began = threading.Event()

    @app.define
    def job():
        began.set()
        block_until(lambda: "cannot be terminated" in caplog.text)
        return "done"

    with ff.worker():
        result = job.delay()
        began.wait(60)
        result.revoke(terminate=True)
        assert ended(result) == "done"


@pytest.mark.parametrize(
    ("acks_late", "rerun", "outcome"),
    [(False, False, "FAILURE"), (True, False, "SUCCESS"), (False, True, "SUCCESS")],
)
def test_a_dead_workers_task_runs_again_only_if_it_may(app, ff, did, *, acks_late, rerun, outcome):
    attach(app, ff, rerun=rerun)

    @app.define(bind=True, acks_late=acks_late)
    def job(self):
        did.append(self.request.delivery_info["redelivered"])

    result = job.delay()
    lose_lease(ff)
    with ff.worker():
        settled(ff)
        assert (result.state, did) == (outcome, [True] * (outcome == "SUCCESS"))
        if outcome == "FAILURE":
            [run] = runs_of(ff, result)
            assert "WorkerLostError" in run.view().failure_reason
            run.replay()
            block_until(lambda: did == [False])


def test_a_task_that_had_stored_its_result_when_its_worker_died_keeps_it(app, ff, did):
    attach(app, ff)
    result = app.define(did.append).delay(1)
    app.backend.mark_as_done(result.id, 42)
    lose_lease(ff)
    with ff.worker():
        settled(ff)
    assert (result.result, did, runs_of(ff, result)[0].state()) == (42, [], "completed")


def test_a_chords_member_that_may_not_have_sent_the_body_keeps_its_result_and_fails_its_run(app, ff, did):
    attach(app, ff)
    job = app.define(name="job")(did.append)
    [member] = chord([job.s("member")], job.s()).delay().parent.results
    lose_lease(ff)
    app.backend.store_result(member.id, "kept", "SUCCESS")
    with ff.worker():
        settled(ff)
    [run] = ff.runs(state="failed")
    assert (member.result, did, "body of its chord" in run.view().failure_reason) == ("kept", [], True)


def test_a_task_that_a_stopping_worker_has_claimed_but_not_started_is_not_lost(app, ff, did):
    attach(app, ff)
    result = app.define(did.append).delay(1)
    claimed = claim(ff)
    fields = {"execution_id": claimed.execution_id, "fence": claimed.fence, "attempt_index": 0}
    ff.engine.execute(DelayExecutionArgs(**fields, delay_until=0))
    with ff.worker():
        ended(result)
    assert (result.state, did) == ("SUCCESS", [1])


@pytest.mark.realtime
@pytest.mark.parametrize(("acks_late", "outcome", "starts"), [(False, "FAILURE", 1), (True, "SUCCESS", 2)])
def test_a_task_that_a_drain_timeout_has_interrupted_counts_as_lost(
    app, ff, did, *, acks_late, outcome, starts
):
    attach(app, ff)
    gate = threading.Event()

    @app.define(acks_late=acks_late)
    def job():
        did.append("start")
        if len(did) == 1:
            gate.wait(60)

    result = job.delay()
    try:
        with ff.worker(drain_timeout_s=0):
            block_until(lambda: did)
        with ff.worker():
            settled(ff)
        assert (result.state, len(did)) == (outcome, starts)
    finally:
        gate.set()


@pytest.mark.realtime
def test_without_a_drain_timeout_a_stopping_worker_waits_for_its_task(app, ff, did, monkeypatch):
    monkeypatch.setattr(service, "WATCH_S", 0.01)
    attach(app, ff)

    @app.define
    def job():
        did.append("start")
        time.sleep(1.5)

    result, worker = job.delay(), ff.worker()
    worker.deadline._drain_timeout_s = 0.5  # in place of the default
    with worker:
        block_until(lambda: did)
    assert (result.state, runs_of(ff, result)[0].state()) == ("SUCCESS", "completed")


@pytest.mark.realtime
def test_a_worker_waits_for_the_receivers_of_worker_shutting_down(app, ff, did, monkeypatch):
    monkeypatch.setattr(service, "WATCH_S", 0.01)
    attach(app, ff)
    gate = threading.Event()

    @signals.worker_shutting_down.connect
    def outlast_the_task(**_):
        gate.set()
        time.sleep(0.5)
        did.append("shutting down")

    signals.worker_shutdown.connect(lambda **_: did.append("shut down"), weak=False)
    app.define(name="job")(lambda: did.append("start") or gate.wait(60)).delay()
    with ff.worker():
        block_until(lambda: did)
    assert did == ["start", "shutting down", "shut down"]


def test_all_tasks_share_the_pools_size_and_other_handlers_go_on(app, ff, did):
    attach(app, ff)
    gate = threading.Event()
    tasks = [app.define(name=name)(lambda: did.append(1) or gate.wait(60)) for name in "abc"]
    ff.handler(name="other")(lambda: "served")
    results = [task.delay() for task in tasks * 2]
    with ff.worker():
        block_until(lambda: len(did) == 2)
        assert ff.submit("other").result() == "served"
        assert (len(did), ff.runs(state="waiting").count()) == (2, 4)
        gate.set()
        assert all(map(ended, results))


@pytest.mark.realtime
def test_tasks_behind_a_rate_limit_wait_in_the_queue_and_hold_up_no_others(app, ff, did):
    attach(app, ff)
    paced = app.define(name="paced", rate_limit="1/h")(lambda: did.append("paced"))
    free = app.define(name="free")(lambda: "done")
    for _ in range(3):
        paced.delay()
    with ff.worker():
        assert ended(free.delay()) == "done"
    assert (did, ff.runs(state="waiting").count()) == (["paced"], 2)


def test_shared_rates_are_quotas_also_for_messages_that_were_sent_before_any_worker(app, ff, did):
    attach(app, ff, shared_rates=True)
    paced = app.define(name="paced", rate_limit="2/h")(lambda: did.append("paced"))
    for _ in range(3):
        paced.delay()
    for _ in range(2):
        with ff.worker():
            block_until(lambda: ff.runs(state="rate_limited").count() == 2 and did)
    assert did == ["paced"]


def test_a_task_calls_steps_plainly_starts_handlers_and_has_its_logs_and_carried_values(app, caplog):
    caplog.set_level(logging.INFO, "shop")
    tenant = ContextVar("tenant")
    with sync.FlowFabric("memory://", carry={"app.tenant": tenant}, strict=True) as ff:
        attach(app, ff)

        @step
        def charge(amount: int) -> int:
            return amount

        @ff.handler
        def order(task: SyncTask, amount: int) -> int:
            return charge(amount)

        @app.define
        def job():
            logging.getLogger("shop").info("ordering")
            return charge(1), ff.submit(order, 2).result(), tenant.get()

        tenant.set("acme")
        result = job.delay()
        with ff.worker():
            assert list(ended(result)) == [1, 2, "acme"]
        assert [line.message for line in runs_of(ff, result)[0].logs()] == ["ordering"]
    assert not [record for record in caplog.records if record.name.startswith("flowfabric")]


def test_get_is_refused_in_a_task_but_not_beside_a_worker_in_the_same_process(app, ff):
    attach(app, ff)

    @app.define
    def joins():
        return app.AsyncResult("other").get(timeout=1)

    with ff.worker(), pytest.raises(RuntimeError, match="Never call result"):
        joins.delay().get(timeout=60, interval=0.01)


async def test_an_async_app_serves_tasks_that_its_start_signals_and_handlers_send(app, tmp_path, did):
    ff = FlowFabric(f"sqlite:///{tmp_path}/work.db")
    attach(app, ff)
    job = app.define(did.append)
    signals.worker_init.connect(lambda **_: job.delay("init"), weak=False)
    signals.worker_ready.connect(lambda **_: job.delay("ready"), weak=False)

    @ff.handler
    async def notify():
        job.delay("handler")

    async with ff, ff.worker():
        await ff.submit(notify)
        await until(lambda: len(did) == 3)
    assert sorted(did) == ["handler", "init", "ready"]
    await ff.stop()


async def test_a_simulation_runs_tasks_and_skips_their_waits(app, did):
    ff = FlowFabric()
    attach(app, ff)

    @app.define(bind=True)
    def job(self):
        did.append(self.request.retries)
        if not self.request.retries:
            raise self.retry(countdown=3_600)

    async with simulate(ff) as sim:
        result = await asyncio.to_thread(job.apply_async, countdown=600)
        job.delay()
        await sim.advance(7_200)
        await sim.settle()
    assert (sorted(did), result.state) == ([0, 0, 1, 1], "SUCCESS")


def test_a_task_may_join_with_permission_while_others_start(app, ff):
    attach(app, ff)
    one = app.define(name="one")(lambda: 1)

    @app.define
    def joins():
        with allow_join_result():
            return sum(one.delay().get(timeout=60, interval=0.01) for _ in range(2))

    with ff.worker():
        assert ended(joins.delay()) == 2


@pytest.mark.parametrize("error", [StopIteration, KeyError])
def test_a_failure_without_a_stored_result_is_announced_once(app, ff, did, error):
    attach(app, ff)
    signals.task_failure.connect(lambda exception, **_: did.append(type(exception)), weak=False)

    @app.define(ignore_result=True)
    def job():
        raise error

    job.apply_async(task_id="x" * 300)
    with ff.worker():
        block_until(lambda: ff.runs(state="failed").count())
        assert ff.runs(kind="celery.report:celery").count() == 0
    assert did == [error]


def test_an_error_in_throws_has_a_category_and_an_outcome_of_its_own(app):
    metrics = Metrics()
    with sync.FlowFabric("memory://", metrics=metrics) as ff:
        attach(app, ff)
        job = app.define(name="job", throws=(LookupError,), ignore_result=True)(lambda key: {}[key])
        results = job.delay("missing"), job.delay([])
        with ff.worker():
            settled(ff)
        categories = [runs_of(ff, result)[0].view().failure_category for result in results]
        assert (categories, ff.runs().count()) == (["expected_error", "self_reported"], 2)
    for outcome in ("expected_error", "failed"):
        labels = {"kind": "job", "outcome": outcome}
        assert metrics.registry.get_sample_value("ff_execution_ended_total", labels) == 1


def test_a_list_in_throws_breaks_no_retry(app, ff):
    attach(app, ff)

    @app.define(bind=True, throws=[KeyError])
    def job(self):
        return self.request.retries or self.retry(countdown=0)

    with ff.worker():
        assert ended(job.delay()) == 1


def test_a_task_may_be_revoked_by_runs_of_several_tenants_and_from_outside(app, ff):
    attach(app, ff)
    later = app.send_task("later", countdown=600)

    @ff.handler
    def stop(task: SyncTask) -> None:
        task.step("revoke", lambda: later.revoke())  # noqa: PLW0108 - a step needs a function

    with ff.worker():
        for tenant in ("acme", "globex"):
            ff.submit(stop, tenant=tenant).result(timeout=60)
        later.revoke()
    assert later.state == "REVOKED"


def test_a_task_that_a_run_sends_passes_its_tenant_on_through_retries_and_chains(app, ff):
    attach(app, ff)
    last = app.define(lambda: None, name="last")

    @app.define(bind=True)
    def first(self):
        if not self.request.retries:
            raise self.retry(countdown=0)
        ff.submit("nobody")

    @ff.handler
    def order(task: SyncTask) -> None:
        task.step("send", lambda: (first.si() | last.si()).delay().id)

    ff.submit(order, tenant="acme")
    with ff.worker():
        block_until(lambda: ff.runs(kind="last", state="completed").count())
    tenants = {(view.execution_kind, view.tenant) for view in (run.view() for run in ff.runs())}
    assert tenants == {(kind, "acme") for kind in ("order", "first", "nobody", "last")}
