"""The members of a group share commits, and are all stored when ``delay`` returns."""

import pytest
from celery import chord, group
from kombu.exceptions import EncodeError

from flowfabric import errors
from flowfabric.contracts import ClaimBatchArgs
from flowfabric.integrations.celery import attach, sending

pytestmark = pytest.mark.slow


@pytest.fixture
def job(app, ff, monkeypatch):
    monkeypatch.setattr(sending, "PAGE_S", 600)
    attach(app, ff)
    return app.define(name="job")(lambda value: value)


@pytest.fixture
def commits(ff, monkeypatch):
    store, found = ff._app.engine.store, []
    commit = store.commit
    monkeypatch.setattr(store, "commit", lambda change: found.append(change) or commit(change))
    return found


def stored(ff):
    return ff.runs(kind="job").count()


@pytest.mark.central
def test_a_group_takes_few_commits_and_keeps_its_order(ff, job, commits):
    result = group(job.s(number) for number in range(60)).delay()
    assert len(commits) < 6
    claim = ClaimBatchArgs(
        lanes=("celery",), worker_id="w", worker_instance_id="w", lease_ttl_ms=60_000, limit=60
    )
    assert [one.tags["celery_id"] for one in ff.engine.execute(claim).claims] == [
        one.id for one in result.results
    ]


@pytest.mark.parametrize(("limit", "value"), [("PAGE_MESSAGES", 2), ("PAGE_S", 0)])
def test_a_lazy_groups_members_do_not_wait_for_its_end(ff, job, monkeypatch, limit, value):
    monkeypatch.setattr(sending, limit, value)
    seen = []

    def members():
        for number in range(9):
            seen.append(stored(ff))
            yield job.s(number)

    group(members()).delay()
    assert (seen[-1] > 0, stored(ff)) == (True, 9)


@pytest.mark.parametrize(
    ("value", "error"), [(object(), EncodeError), ("x" * 2**21, errors.InvalidInput)], ids=["object", "large"]
)
def test_a_member_that_cannot_be_sent_stops_only_the_later_ones(ff, job, value, error):
    with pytest.raises(error):
        group(job.s(1), job.s(2), job.s(value), job.s(4)).delay()
    assert stored(ff) == 2


def test_a_producer_of_the_applications_own_holds_nothing_back(app, ff, job):
    with app.producer_or_acquire() as producer:
        job.apply_async((1,), producer=producer)
        assert stored(ff) == 1
        group(job.s(2), job.s(3)).apply_async(producer=producer)
        assert stored(ff) == 3


def test_a_page_whose_reply_was_lost_is_stored_once(ff, job, monkeypatch):
    engine, left = ff._app.engine, [errors.StoreUnreachable("a test")]
    execute_many = engine.execute_many

    async def lose_reply(commands, **options):
        results = await execute_many(commands, **options)
        return [left.pop(), *results[1:]] if left else results

    monkeypatch.setattr(engine, "execute_many", lose_reply)
    group(job.s(number) for number in range(5)).delay()
    assert (stored(ff), left) == (5, [])


def test_a_chord_of_nested_groups_gets_every_result(app, ff, job):
    total = app.define(name="total")(sum)
    with ff.worker():
        inner = chord([job.s(number) for number in range(20)], total.s())
        assert chord([job.s(1), inner, job.s(2) | job.s()], total.s()).delay().get(60, interval=0.02) == 193
