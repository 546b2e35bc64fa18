"""The division of the suite into ``make test``, which must stay under ten minutes, and ``make test-rest``.

Stores know no operation from another, so a conformance scenario or a simulation runs in memory and on one
other store. The protocol's own tests run on every store. Of the longest tables, one row in four runs.
Naming a file or a folder on the command line runs all of its tests.
"""

import os
import zlib

from flowfabric.testing.conformance import ProtocolConformance

SUITES = ("TestSqliteFile", "TestPostgres", "TestValkey", "TestValkeyCluster")
DURABLE = ("sqlite", "postgres", "valkey", "cluster")
LONG_TABLES = {
    "test_a_feature_withstands_the_disturbances",
    "test_a_handler_sees_the_same_in_every_run",
    "test_a_lost_call_around_limits_leaves_what_no_lost_call_leaves",
    "test_a_lost_call_around_locks_leaves_what_no_lost_call_leaves",
    "test_a_lost_call_around_operators_leaves_what_no_lost_call_leaves",
    "test_a_lost_call_leaves_what_no_lost_call_leaves",
    "test_a_method_acts_once_and_its_answer_outlives_the_run",
    "test_a_result_arrives_as_it_was_returned",
    "test_a_split_budget_gives_the_results_of_a_whole_one",
    "test_a_split_group_gives_the_results_of_a_whole_one",
    "test_a_split_quota_gives_the_results_of_a_whole_one",
    "test_an_act_leaves_one_entry_and_its_repetition_none",
    "test_an_example_prints_what_it_promises",
    "test_an_operation_says_the_same_of_what_others_have_as_of_nothing",
    "test_both_forms_give_the_same_answers_records_and_events",
    "test_every_command_answers_as_the_table_says",
    "test_so_it_does_if_it_stays_in_memory_or_is_evicted",
}
DEFERRED = {
    "test_a_command_that_is_overtaken_answers_as_before_or_after_the_other",
    "test_a_workload_does_its_work_and_leaves_no_process",
    "test_as_many_processes_as_must_win_each_round_on_a_valkey_cluster",
    "test_as_many_processes_as_must_win_each_round_on_postgres",
    "test_as_many_processes_as_must_win_each_round_on_valkey",
    "test_every_environment_variable_that_is_read_is_among_the_settings",
    "test_mypy_in_strict_mode_finds_in_users_code_what_is_wrong_and_nothing_else",
    "test_nothing_is_lost_when_a_server_and_a_worker_are_killed",
    "test_processes_use_up_a_split_record_exactly_on_sql_stores",
    "test_random_programs_leave_what_they_leave_in_the_model",
    "test_random_requests_find_nothing",
    "test_several_servers_share_the_background_duties_without_doing_anything_twice",
    "test_so_it_does_if_its_handler_stays_in_memory",
    "test_the_benchmark_of_large_values_does_its_work",
    "test_the_benchmark_of_pages_does_its_work",
    "test_the_document_keeps_the_rules_of_openapi",
    "test_the_fixtures_give_a_running_engine_and_its_clock",
    "test_the_plugin_imports_nothing_heavy_until_a_fixture_is_used",
    "test_the_table_says_what_the_commands_answer",
}


def chosen(items):
    """The tests of this run: those of ``make test`` or, with ``REST=1``, the others."""
    names = {item.nodeid for item in items}
    return [item for item in items if _is_deferred(item, names) == bool(os.environ.get("REST"))]


def _is_deferred(item, names):
    name = item.originalname
    if name in DEFERRED or name in LONG_TABLES:
        return name in DEFERRED or _turn(item.name, 4) != 0
    parameters = getattr(getattr(item, "callspec", None), "params", {})
    if item.path.parent.name == "conformance" and not hasattr(ProtocolConformance, name):
        store = getattr(item.cls, "__name__", "")
        return store in SUITES and store != SUITES[_turn(item.name, len(SUITES))]
    store = parameters.get("sim_backend")
    if store not in DURABLE:
        return False
    twins = [item.nodeid.replace(f"[{store}", f"[{one}").replace(f"-{store}]", f"-{one}]") for one in DURABLE]
    twins = [twin for twin in dict.fromkeys(twins) if twin in names]
    return item.nodeid != twins[_turn(twins[0], len(twins))]


def _turn(name, turns):
    return zlib.crc32(name.encode()) % turns
