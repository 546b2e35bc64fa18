"""Each command or result that could belong to a hand-written list is in it, or is exempted with a reason.

The candidates are found by their fields, so a new one fails here until it has been placed.
"""

import inspect
import re
from functools import cache
from typing import get_args, get_type_hints

import msgspec
import pytest

from flowfabric.contracts import CreateExecutionArgs, LeaseFence
from flowfabric.core.registry import RULES, result_type_of
from flowfabric.engine import codecs, event_loop, new_work, transactions
from flowfabric.engine.implementations import register_all
from flowfabric.engine.long_polls import LONG_POLLS
from flowfabric.engine.operations.registry import OPERATIONS
from flowfabric.server.permissions import OPERATION_ROLES, Role
from flowfabric.server.request import SUBMITTER_READS
from flowfabric.server.routes.commands import operations
from flowfabric.stores.postgres import PostgresStore
from flowfabric.stores.valkey import ValkeyStore
from flowfabric.stores.valkey.library import library
from flowfabric.task.leases import writes

register_all()

COMMANDS = {kind for kind in (*RULES, *OPERATIONS) if kind.__module__.startswith("flowfabric.")}
PAYLOAD_TYPES = {bytes, msgspec.Raw}


def assert_complete(candidates, listed, exemptions):
    """Check that each candidate is listed or exempted, not both. ``exemptions`` maps reasons to names."""
    candidates, listed = ({getattr(one, "__name__", one) for one in some} for some in (candidates, listed))
    exempted = {name for names in exemptions.values() for name in names.split()}
    forgotten, needless = candidates - listed - exempted, exempted - (candidates - listed)
    assert not forgotten, "add these to the list, or exempt them here with a reason"
    assert not needless, "these exemptions are out of date"


def leaves_of(hint):
    return set().union(*map(leaves_of, get_args(hint))) or {hint}


@cache
def fields_of(kind):
    """Return the types in the annotation of each field of a struct. Any other type has no fields."""
    is_struct = isinstance(kind, type) and issubclass(kind, msgspec.Struct)
    hints = get_type_hints(kind) if is_struct else {}
    return {name: leaves_of(hint) for name, hint in hints.items()}


def types_in(*hints):
    """Return the types that values of the given types can contain, at any depth."""
    found, new = set(), set().union(*map(leaves_of, hints))
    while new:
        found |= new
        new = {leaf for kind in new for leaves in fields_of(kind).values() for leaf in leaves} - found
    return found


def payload_fields(*hints):
    return {
        f"{kind.__name__}.{name}"
        for kind in types_in(*hints)
        for name, leaves in fields_of(kind).items()
        if leaves & PAYLOAD_TYPES
    }


def commands_with(*fields):
    return {kind for kind in COMMANDS if fields_of(kind).keys() & fields}


def submitting(commands):
    return {kind for kind in commands if CreateExecutionArgs in types_in(kind)}


def test_a_write_under_a_lease_is_numbered():
    fenced = {kind for kind in COMMANDS if any(LeaseFence in leaves for leaves in fields_of(kind).values())}
    assert_complete(
        fenced | commands_with("lease_epoch"),
        writes.NUMBERED | writes.IN_OTHER_PARTITION,
        {
            "it ends the lease, so no later write relies on it": """
                BeginRollbackArgs CancelExecutionArgs ChangeQuotaKeyArgs CompleteExecutionArgs
                DelayExecutionArgs FailExecutionArgs HoldBackExecutionArgs MoveToWaitingChildrenArgs
                RequestLockArgs""",
            "the handler never reads it": "AppendFrameArgs AppendLogsArgs UpdateProgressArgs",
            "it concerns the lease, not the handler's work": "RenewLeaseArgs ReportStopArgs",
            "its fence only authorises a detached child, in any partition": "CreateExecutionArgs",
            "it writes nothing": "ObserveSignalsArgs",
        },
    )


def test_a_command_with_the_parts_of_a_fence_proves_the_earlier_writes():
    assert_complete(
        commands_with("lease_epoch", "writes"),
        writes.WITH_FENCE_PARTS,
        {
            "it is accepted after the lease has ended": "AppendLogsArgs",
            "no worker sends it with a fence": "CancelExecutionArgs",
        },
    )


def test_a_payload_in_a_command_passes_the_codecs():
    assert_complete(
        payload_fields(*COMMANDS),
        {f"{kind.__name__}.{field}" for kind, field in codecs._SENT.items()},
        {
            "the worker encodes it, so that a failure repeats only the encoding": """
                CompleteExecutionArgs.result_payload CompleteExecutionArgs.state_payload
                FixResultArgs.result_payload FixResultArgs.state_payload NextRound.input_payload
                RecordSleepArgs.value RecordStepArgs.value WriteReplyArgs.payload""",
            "approvals, frames and notes stay readable": """
                AnswerQuestionArgs.payload DeliverApprovalSignalArgs.payload AppendFrameArgs.payload
                WriteNotesArgs.notes""",
            "it is a digest": """
                CreateExecutionArgs.call_digests CreateExecutionArgs.input_digest
                CreateExecutionArgs.reduced_digest ReserveIdempotencyKeyArgs.digest""",
        },
    )


def test_a_command_inside_another_passes_the_codecs():
    nested = {
        f"{kind.__name__}.{name}"
        for kind in operations().values()
        for name, leaves in fields_of(kind).items()
        if types_in(*leaves) & codecs._SENT.keys()
    }
    assert_complete(
        nested,
        {f"{kind.__name__}.{field}" for kind, field in codecs.LISTED_SUBMISSIONS.items()},
        {"the layer finds it by name": "CreateScheduleArgs.submission DeclareScheduleArgs.submission"},
    )


def test_a_payload_in_a_result_is_decoded():
    bare = {kind for kind in COMMANDS if leaves_of(result_type_of(kind)) & PAYLOAD_TYPES}
    assert_complete(
        payload_fields(*map(result_type_of, COMMANDS)) | bare,
        {f"{kind.__name__}.{field}" for kind, fields in codecs._RECEIVED.items() for field, _ in fields},
        {
            "the layer has a branch for it": "GetExecutionResultArgs JournalEntry.value",
            "frames and notes stay readable": """
                StreamFrame.payload SummaryDocument.document ClaimedWork.notes NotesDocument.document""",
            "it identifies a lease": "Handle.opaque",
        },
    )


def test_a_submitter_sees_the_answer_links_that_a_handler_addresses_to_it():
    reads = {kind for name, kind in operations().items() if OPERATION_ROLES[name] & {Role.READ, Role.SUBMIT}}
    assert_complete(
        {kind for kind in reads if types_in(result_type_of(kind)) & PAYLOAD_TYPES},
        SUBMITTER_READS,
        {
            "a journal holds the tokens of every person who was asked": """
                ReadJournalArgs ReadNextClaimArgs ReadStepsArgs""",
            "the values are addressed to a handler": """
                ListSignalsArgs ObserveSignalsArgs ReadChildGroupArgs ReadExecutionContextArgs ReadLockArgs
                ReadParentResultsArgs""",
        },
    )


def test_a_command_that_can_wait_is_a_long_poll():
    assert_complete(commands_with("block_ms", "wait", "wait_ms"), LONG_POLLS, {})


CHILDREN = {"only a running handler sends it, with its own id and fence": "SubmitChildrenArgs"}
TEMPLATES = {"it stores a template, and starts no run": "CreateScheduleArgs DeclareScheduleArgs"}
CHECKS = {"it writes nothing": "CheckFlowArgs"}


def test_a_full_store_refuses_a_submission():
    assert_complete(submitting(COMMANDS), new_work.SUBMITTING, CHILDREN | TEMPLATES | CHECKS)


def test_a_submission_from_a_handler_names_its_submitter():
    assert_complete(submitting(operations().values()), event_loop._SUBMISSIONS, CHILDREN | TEMPLATES)


def test_a_submission_in_a_transaction_locks_no_other_run():
    keys = {"a key may be taken over only if its earlier run is unchanged": "ReserveIdempotencyKeyArgs"}
    assert_complete(submitting(COMMANDS), transactions._SUBMITTING, CHILDREN | TEMPLATES | CHECKS | keys)


def test_a_store_call_may_be_sent_twice():
    """A store resends every call but a commit after an idle reset; see 'Resent calls' in store-design.md."""
    calls = {
        name
        for store in (PostgresStore, ValkeyStore)
        for name, _ in inspect.getmembers(store, inspect.iscoroutinefunction)
        if not name.startswith("_")
    }
    writing_functions = re.findall(
        r"^register\('(\w+)', \w+, \{(?!'no-writes')", library().source, re.MULTILINE
    )
    assert_complete(
        calls | set(writing_functions),
        (),
        {
            "it reads": """
                attest count_index events_of has_newer_format index_scopes list_keys list_owned
                list_owned_many load load_data load_with_latest now read_entries read_events read_frames
                read_index read_operator_log read_snapshot record_sizes skipped_events stored_format
                trimmed_events wait_for_change""",
            "only the engine resends it": "commit commit_when_full",
            "it replaces the reader's own reservation": "take take_and_reserve",
            "it compares what it replaces": "forget_events rewrite_entries rewrite_events trim_events",
            "it skips what is done": """
                close last_event leap log migrations move_events move_rows move_state open retire_state""",
            "it sets a fixed value": "confirm set_clock_offset set_layout",
        },
    )


def test_a_forgotten_entry_and_a_needless_exemption_are_noticed():
    with pytest.raises(AssertionError, match="add these"):
        assert_complete({"old", "new"}, {"old"}, {})
    with pytest.raises(AssertionError, match="out of date"):
        assert_complete({"old"}, {"old"}, {"a reason": "old"})
