"""The division of the suite into ``make test``, which must stay under ten minutes, and ``make test-rest``.

Stores know no operation from another, so a conformance scenario or a simulation takes turns between two
similar stores. The protocol's own tests run on every store. Of the longest tables, every other row waits.
Naming a file or a folder on the command line runs all of its tests.
"""

import os
import zlib

from flowfabric.testing.conformance import ProtocolConformance

SIMILAR = (
    ("TestSqliteFile", "TestPostgres"),
    ("TestValkey", "TestValkeyCluster"),
    ("sqlite", "postgres"),
    ("valkey", "cluster"),
)
HALVED = {
    "test_a_handler_sees_the_same_in_every_run",
    "test_a_lost_call_around_limits_leaves_what_no_lost_call_leaves",
    "test_a_lost_call_around_operators_leaves_what_no_lost_call_leaves",
    "test_a_lost_call_leaves_what_no_lost_call_leaves",
    "test_a_split_budget_gives_the_results_of_a_whole_one",
    "test_a_split_group_gives_the_results_of_a_whole_one",
    "test_a_split_quota_gives_the_results_of_a_whole_one",
    "test_a_feature_withstands_the_disturbances",
    "test_so_it_does_if_it_stays_in_memory_or_is_evicted",
    "test_an_operation_says_the_same_of_what_others_have_as_of_nothing",
    "test_an_example_prints_what_it_promises",
    "test_every_command_answers_as_the_table_says",
}
DEFERRED = {
    "test_a_workload_does_its_work_and_leaves_no_process",
    "test_as_many_processes_as_must_win_each_round_on_a_valkey_cluster",
    "test_as_many_processes_as_must_win_each_round_on_valkey",
    "test_mypy_in_strict_mode_finds_in_users_code_what_is_wrong_and_nothing_else",
    "test_nothing_is_lost_when_a_server_and_a_worker_are_killed",
    "test_processes_use_up_a_split_record_exactly_on_sql_stores",
    "test_random_requests_find_nothing",
    "test_so_it_does_if_its_handler_stays_in_memory",
    "test_the_document_keeps_the_rules_of_openapi",
}


def chosen(items):
    """The tests of this run: those of ``make test`` or, with ``REST=1``, the others."""
    names = {item.nodeid for item in items}
    return [item for item in items if _is_deferred(item, names) == bool(os.environ.get("REST"))]


def _is_deferred(item, names):
    name = item.originalname
    if name in DEFERRED or name in HALVED:
        return name in DEFERRED or _turn(item.name) == 1
    parameters = getattr(getattr(item, "callspec", None), "params", {})
    if item.path.parent.name == "conformance" and not hasattr(ProtocolConformance, name):
        store = getattr(item.cls, "__name__", "")
        return any(store == pair[1 - _turn(item.name)] for pair in SIMILAR)
    store = parameters.get("sim_backend")
    for pair in SIMILAR:
        if store in pair:
            twins = [
                item.nodeid.replace(f"[{store}", f"[{one}").replace(f"-{store}]", f"-{one}]") for one in pair
            ]
            if twins[0] != twins[1] and names.issuperset(twins):
                return store != pair[_turn(twins[0])]
    return False


def _turn(name):
    return zlib.crc32(name.encode()) % 2
