"""One program gives the same results, states, signals and executions on Celery's own worker and on ours."""

import pytest

from tests.copying.stores import url_of
from tests.integrations.celery_apps.sides import compare
from tests.support import postgres, valkey

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.realtime, pytest.mark.timeout(450)]

# These are the differences that the reference lists.
ONLY_ON_CELERY = {
    # Celery receives a message long before it is due.
    "expired": "received add",
    "expired retry": "received retries_later",
    "revoke waiting": "received add",
    # Celery ends a process with SIGTERM, which unwinds the task.
    "hard limit": "postrun slow None",
    "terminate": "postrun gated None",
}


def without_listed_differences(theirs, ours):
    for case, event in ONLY_ON_CELERY.items():
        if case in theirs:
            assert theirs[case]["events"].pop(event, 0) >= ours[case]["events"].pop(event, 0)
    return theirs, ours


def test_processes_do_what_celerys_prefork_pool_does(tmp_path):
    theirs, ours = without_listed_differences(
        *compare(tmp_path, url_of("postgres", tmp_path, "work"), "prefork", "cases")
    )
    assert ours == theirs
    assert ours["nested"]["outcome"] == [9, "SUCCESS"]
    assert ours["retry"]["events"]["prerun again retries=2"] == 1


def test_threads_do_what_celerys_thread_pool_does_and_get_both_start_signals(tmp_path):
    theirs, ours = without_listed_differences(
        *compare(tmp_path, url_of("sqlite", tmp_path, "work"), "threads", "cases")
    )
    ours["worker"]["outcome"].remove("worker_process_init")
    ours["process"]["outcome"][0][1].remove("worker_process_init")
    assert ours == theirs


@pytest.mark.parametrize(
    ("store", "pool"), [("sqlite", "prefork"), ("postgres", "threads"), ("valkey", "prefork")]
)
def test_a_stopping_worker_waits_and_a_killed_one_loses_no_message(tmp_path, store, pool):
    theirs, ours = compare(tmp_path, url_of(store, tmp_path, "work"), pool, "stops", SIDE_VISIBILITY="1")
    assert ours["stopped"] == theirs["stopped"]
    assert ours["killed with acks_late"] == theirs["killed with acks_late"]
    assert ours["killed with acks_late"]["events"]["start"] == 2
    assert (theirs["killed"]["outcome"], ours["killed"]["outcome"]) == (
        "PENDING",
        ["WorkerLostError", "FAILURE"],
    )
    assert ours["killed"]["events"] == theirs["killed"]["events"] | {"failure gated WorkerLostError": 1}


def without_start_signals(*sides):
    return [{name: seen for name, seen in side.items() if name != "worker"} for side in sides]


@pytest.mark.parametrize(
    ("store", "pool"), [("postgres", "prefork"), ("valkey", "prefork"), ("postgres", "threads")]
)
def test_a_restart_of_the_store_loses_no_message(tmp_path, store, pool):
    server = postgres.Server() if store == "postgres" else valkey.Server(appendonly="yes")
    try:
        url = server.url(durability="D1")
        seen = compare(tmp_path, url, pool, "restart", store=server, SIDE_CONCURRENCY="4")
    finally:
        server.remove()
    theirs, ours = without_start_signals(*seen)
    assert ours == theirs
    assert [case["outcome"][1] for case in ours.values()] == 4 * ["SUCCESS"]


def test_replaced_processes_lose_no_message(tmp_path):
    theirs, ours = compare(tmp_path, url_of("sqlite", tmp_path, "work"), "prefork", "replacements")
    assert ours == theirs
    assert {case["outcome"][1] for name, case in ours.items() if name != "worker"} == {"SUCCESS"}


@pytest.mark.parametrize(("store", "pool"), [("postgres", "prefork"), ("sqlite", "threads")])
def test_releases_side_by_side_each_send_their_own_beat_entries(tmp_path, store, pool):
    seen = compare(tmp_path, url_of(store, tmp_path, "work"), pool, "releases")
    theirs, ours = without_start_signals(*seen)
    assert ours == theirs
    assert (len(ours["ends"]["outcome"]), ours["removed entry has stopped"]["outcome"]) == (3, True)
