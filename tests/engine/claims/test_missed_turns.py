"""Which notices make the other workers stop waiting for a worker, and start again."""

import pytest

from flowfabric.engine.claims.missed_turns import OFFERS_MAX, SKIPPED_S, MissedTurns
from flowfabric.stores.notifications import ANY_CHANGE, Notice, lease_holder_digest

pytestmark = pytest.mark.central

WORKERS = "abcdef"


def claim(*workers, row=1):
    return Notice(taken={row}, topics={lease_holder_digest("shop", worker) for worker in workers})


def ranks(missed, now=1.0, namespace="shop"):
    return "".join(map(str, missed.offer(2, namespace, WORKERS, now).values()))


@pytest.mark.parametrize(
    ("notice", "after_ms", "expected"),
    [
        pytest.param(claim("b"), 45, "001234", id="the second takes it in its turn"),
        pytest.param(claim("c"), 85, "000123", id="the third does"),
        pytest.param(claim("f"), 125, "000012", id="those that share the last turn have missed nothing"),
        pytest.param(claim("a"), 500, "012345", id="the first is only slow"),
        pytest.param(claim("a", "b"), 45, "012345", id="the first is at work too"),
        pytest.param(claim("c"), 45, "012345", id="it is taken out of turn"),
        pytest.param(claim(), 500, "012345", id="it is cancelled, or an earlier release takes it"),
        pytest.param(claim("b", row=9), 45, "012345", id="other work is taken"),
    ],
)
def test_the_workers_before_the_one_that_takes_a_job_lose_their_turns(notice, after_ms, expected):
    missed = MissedTurns()
    missed.offer(1, "shop", WORKERS, 0)
    missed.note(notice, after_ms / 1_000)
    assert (ranks(missed), ranks(missed, namespace="other")) == (expected, "012345")


@pytest.mark.parametrize(
    ("notice", "now", "expected"),
    [
        pytest.param(claim("a", row=9), 1, "011234", id="its lease changes"),
        pytest.param(claim("d", row=9), 1, "000123", id="another lease does"),
        pytest.param(ANY_CHANGE, 1, "012345", id="notices are lost"),
        pytest.param(Notice(), 1 + SKIPPED_S, "012345", id="time passes"),
    ],
)
def test_a_worker_gets_its_turn_back(notice, now, expected):
    missed = MissedTurns()
    missed.offer(1, "shop", WORKERS, 0)
    missed.note(claim("c"), 0.085)
    missed.note(notice, now)
    assert ranks(missed, now) == expected


def test_jobs_that_nobody_takes_are_forgotten():
    missed = MissedTurns()
    for row in range(OFFERS_MAX + 1):
        missed.offer(row, "shop", WORKERS, 0)
    assert list(missed.offers) == list(range(1, OFFERS_MAX + 1))
