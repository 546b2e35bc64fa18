"""The judge finds each violation in a small ledger, and accepts behaviour that the manual allows."""

from types import SimpleNamespace

import pytest

from tests.campaigns.soak import ledger
from tests.campaigns.soak.cases import FEATURES, Feature
from tests.campaigns.soak.features import features_for
from tests.campaigns.soak.judge import KINDS, SPLIT_KINDS, judge

CASE, CLIENT, WORKER = "case", "client-direct", "worker-a"


def entry(event, **fields):
    return {"event": event, "role": WORKER, "pid": 1} | fields


def ran(epoch=1, execution="run", **fields):
    identity = {"case": CASE, "part": execution, "kind": "kind", "lease": f"lease {epoch}"}
    return entry("ran", execution=execution, epoch=epoch, **identity | fields)


def try_of(token, epoch=1, step="step", execution="run", **fields):
    """Return the entries `began`, `ended` and `returned` of a try."""
    same = {"execution": execution, "journal": execution, "step": step, "token": token, "epoch": epoch}
    began = entry("began", **same, **{"key": f"{execution}/{step}", "retries": False} | fields)
    return [began, entry("ended", **same, succeeded=True), entry("returned", **same)]


def end(event, state="completed", result=7):
    return entry(event, execution="run", state=state, result=result)


def sound(*middle):
    """Return the ledger of a valid run with one case, around these entries."""
    return [
        entry("case_began", case=CASE, feature="feature", role=CLIENT),
        entry("acknowledged", case=CASE, execution="run"),
        ran(),
        *middle,
        entry("finished", execution="run", result=7),
        end("outcome"),
        entry("case_ended", case=CASE),
        entry("disturbed", name="kill_worker", hit=True),
        end("final"),
        entry("audited", violations=[]),
        *(entry("shared", kind=kind) for kind in SPLIT_KINDS),
    ]


def changed(event, **fields):
    return [one | fields if one["event"] == event else one for one in sound()]


def without(event):
    return [one for one in sound() if one["event"] != event]


def kinds_in(lines, checked_as=None):
    """Judge entries that are 10 ms apart, with the check of a real feature."""
    entries = ledger.Entries(SimpleNamespace(**{"at": at / 100} | line) for at, line in enumerate(lines))
    feature = Feature("feature", None, checked_as and FEATURES[checked_as].check, clients=(CLIENT,))
    return {violation.kind for violation in judge(entries, [feature], ["kill_worker"], [WORKER])}


A, B = try_of("a"), try_of("b", epoch=2)
STOP = entry("continued", stopped=1, at=10)
ALLOWED = {
    "a recorded step is returned again": sound(*A, ran(2), A[2]),
    "a try dies, and is repeated": sound(A[0], ran(2), *B),
    "a try ends without a record, and is repeated": sound(*A[:2], ran(2), *B),
    "a stopped worker begins a step after its successor has recorded it": sound(ran(2), *B, *A[:2]),
    "a try that timed out is retried": sound(*try_of("late", retries=True)[:2], *A),
    "a fork returns the original's try": sound(*A, try_of("a", execution="fork")[2]),
    "a subscriber lags past the retention": sound(entry("trimmed", subscribed=1, at=16.01)),
    "a stopped worker commits an old event": sound(STOP, entry("trimmed", subscribed=3, at=16.01)),
    "a drained worker exits": sound(entry("exited", process=WORKER, how="on SIGTERM", code=0)),
}
PLANTED = {
    "events are trimmed early": ("lost", sound(entry("trimmed", subscribed=1, at=15.99))),
    "events are trimmed early in a stop": ("lost", sound(STOP, entry("trimmed", subscribed=3, at=15.99))),
    "events are trimmed early after a stop": ("lost", sound(STOP, entry("trimmed", subscribed=11, at=25.99))),
    "an acknowledged run is gone": ("lost", changed("final", state=None)),
    "an acknowledged run was not inspected": ("lost", without("final")),
    "an end has changed": ("lost", changed("final", state="failed")),
    "a scheduled time did not run": ("lost", sound(entry("due", case=CASE, runs_case=CASE, parts=["1"]))),
    "a recorded step begins again": ("repeated", sound(*A, ran(2), B[0])),
    "a stopped worker's try is recorded too": ("repeated", sound(A[0], ran(2), *B, *A[1:])),
    "a record is read only after the repetition": ("repeated", sound(*A[:2], ran(2), B[0], ran(3), A[2])),
    "a step runs twice under one lease": ("repeated", sound(*try_of("first")[:2], *A)),
    "one submission has two executions": ("duplicate", sound(ran(execution="other", part="run"))),
    "one epoch has two holders": ("duplicate", sound(ran(pid=2))),
    "a run stays open": ("unfinished", sound(entry("still_open", execution="child", state="waiting"))),
    "the client gets another value": (
        "result",
        sound(entry("compared", case=CASE, what="x", got=1, expected=2)),
    ),
    "the client is refused": ("result", sound(entry("case_failed", case=CASE, error="InvalidInput"))),
    "the handler returned something else": ("result", changed("finished", result=8)),
    "a step returns what no try returned": ("result", sound(A[0], A[2])),
    "a step's key changes": ("result", sound(A[0], ran(2), *try_of("b", epoch=2, key="other"))),
    "two steps share a key": ("result", sound(*A, *try_of("b", step="other", key="run/step"))),
    "a handler sees a store error": ("error", sound(entry("error", execution="run", error="StoreTimeout"))),
    "a worker exits": ("crash", sound(entry("exited", process=WORKER, how="by itself", code=0))),
    "a drain fails": ("crash", sound(entry("exited", process=WORKER, how="on SIGTERM", code=1))),
    "a drain hangs": ("crash", sound(entry("exited", process=WORKER, how="on SIGTERM", code=None))),
    "the audit finds damage": ("audit", changed("audited", violations=["no_orphans"])),
    "there was no audit": ("invalid", without("audited")),
    "a disturbance missed": ("invalid", changed("disturbed", hit=False)),
    "a client never played a feature": ("invalid", changed("case_began", role="client-http")),
    "nothing had shares": ("invalid", without("shared")),
    "a worker never worked": ("invalid", changed("ran", role="worker-b")),
}


@pytest.mark.parametrize("name", ALLOWED)
def test_behaviour_that_the_manual_allows_is_no_violation(name):
    assert kinds_in(ALLOWED[name]) == set()


@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_violation_is_found(name):
    kind, lines = PLANTED[name]
    assert kinds_in(lines) == {kind}


def test_a_case_that_does_not_end_is_unfinished_and_does_not_count():
    assert kinds_in(without("case_ended")) == {"unfinished", "invalid"}


def crowd(*, recorded):
    """Three tries at once, of which some are recorded."""
    tries = [try_of(name, step="occupy", execution=name) for name in "abc"]
    starts = [ran(execution=name) for name in "abc"]
    return [
        *starts,
        *(one[0] for one in tries),
        *(one[1] for one in tries),
        *(one[2] for one in tries[:recorded]),
    ]


def visits(order):
    """Steps that never overlap. Each letter is a step of the run with that name."""
    tries = [try_of(str(number), step=str(number), execution=name) for number, name in enumerate(order)]
    return [*(ran(execution=name) for name in sorted({*order})), *(line for one in tries for line in one)]


def payments(count):
    return [entry("paid", execution="run", amount=29)] * count


def undoing(*names):
    """Each compensation has a lease of its own."""
    return [one for epoch, name in enumerate(names) for one in try_of(str(epoch), epoch, f"undo {name}")[:2]]


def reading(*words):
    emitted = [entry("emitted", execution="run", epoch=1, word=word) for word in "ab"]
    return [*emitted, entry("read", case=CASE, how="follow", words=list(words))]


def failing(count, **last):
    """Tries of a step with two retries, and the step that follows its caught failure."""
    tries = [try_of(str(number), step="hopeless", retries=True, attempt=0)[0] for number in range(count)]
    return [*tries[:-1], tries[-1] | last, *try_of("fallback", step="fallback")]


RELEASE, PASS = entry("releasing", case=CASE), try_of("a", step="pass")
CHECKED = [
    ("step_retries", failing(3), None),
    ("step_retries", failing(4, attempt=1), None),
    ("step_retries", [*failing(3), try_of("fallback", epoch=0, step="fallback")[2]], None),
    ("step_retries", failing(4), "limit"),
    ("step_retries", failing(3, epoch=2), "repeated"),
    ("cancellation", [A[0], A[1] | {"at": 5}], None),
    ("cancellation", [A[0], A[1] | {"at": 100}], "unfinished"),
    ("concurrency_quotas", crowd(recorded=2), None),
    ("concurrency_quotas", crowd(recorded=3), "limit"),
    ("lock_places", visits("abacbc"), None),
    ("lock_places", [*visits("abacbc"), *try_of("stale", execution="a")[:2]], None),
    ("lock_places", visits("abcabc"), "limit"),
    ("rate_quotas", [ran(execution="b"), ran(execution="c", at=2)], None),
    ("rate_quotas", [ran(execution="b"), ran(execution="c", at=1.5)], "limit"),
    ("budgets", [*payments(3), entry("usage", case=CASE, tokens=88)], None),
    ("budgets", payments(4), "limit"),
    ("budgets", [*payments(3), entry("usage", case=CASE, tokens=58)], "lost"),
    ("budgets", [entry("finished", execution="run", result="refused")], "result"),
    ("pausing_budgets", [*payments(3), RELEASE, *payments(3)], None),
    ("pausing_budgets", [*payments(4), RELEASE], "limit"),
    ("pauses", [RELEASE, *PASS], None),
    ("pauses", [*PASS, RELEASE], "limit"),
    ("pauses", [], "result"),
    ("capabilities", [ran(2, role="worker-http")], None),
    ("capabilities", [ran(2, role="worker-b")], "limit"),
    ("lanes", [RELEASE, ran(2, role="worker-b")], "limit"),
    ("compensations", undoing("car", "hotel", "hotel", "flight"), None),
    ("compensations", undoing("car", "hotel", "car", "flight"), "repeated"),
    ("compensations", undoing("flight", "hotel", "car"), "result"),
    ("streams", reading("a", "unacknowledged", "b"), None),
    ("streams", reading("a"), "lost"),
    ("streams", reading("b", "a"), "lost"),
    ("streams", reading("a", "a", "b"), "duplicate"),
    ("retention", [*A, entry("removed", case=CASE, execution="run", at=16)], None),
    ("retention", [*A, entry("removed", case=CASE, execution="run", at=14)], "lost"),
    ("transactions", [ran(execution="abandoned")], "result"),
]


@pytest.mark.parametrize(("name", "lines", "kind"), CHECKED, ids=[f"{one[0]}-{one[2]}" for one in CHECKED])
def test_a_features_check_tells_sound_cases_from_others(name, lines, kind):
    assert kinds_in(sound(*lines), name) == {kind} - {None}


def test_every_kind_of_violation_is_planted_here_and_in_a_real_run():
    assert {kind for kind, _ in PLANTED.values()} | {kind for *_, kind in CHECKED if kind} == set(KINDS)
    assert {one.plants for one in features_for("sqlite", plant=True)} == {*KINDS, None} - {"audit", "invalid"}


def test_a_reader_leaves_an_unfinished_line_for_later(tmp_path):
    (tmp_path / "ledger").mkdir()
    path, reader = tmp_path / "ledger" / "worker.jsonl", ledger.Reader(tmp_path)
    path.write_text('{"at": 1}\n{"at"')
    assert reader.read_new().values("at") == [1]
    path.write_text('{"at": 1}\n{"at": 2}\n')
    assert reader.read_new().values("at") == [2]
