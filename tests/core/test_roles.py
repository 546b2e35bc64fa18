"""The roles of journal entries, the escaping of users' names, and the parser for earlier formats."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flowfabric.contracts.journal import CompensationState, FailedTry, JournalEntry, JournalKind, ProcessUsage
from flowfabric.core.journal import roles
from flowfabric.core.journal.roles import Role

STEP, SLEEP, WAIT = JournalKind.STEP, JournalKind.SLEEP, JournalKind.WAIT
PIECES = ["a", " ", ">", " > ", "\\", "[0]", "/1", "[", *roles.SUFFIXES.values(), "left at work"]
names = st.lists(st.sampled_from([*PIECES, "flowfabric order of the handler"]), min_size=1).map("".join)
paths = st.sampled_from(["", "fetch/0 > ", "race[1]/0 > charge[2] > "])


def entry(name, kind=STEP, **fields):
    return JournalEntry(name=name, ordinal=0, kind=kind, recorded_at=2, **fields)


@given(paths, names)
def test_an_escaped_name_reads_back_as_one_call_of_its_branch(path, name):
    stored = path + roles.escape(name)
    assert roles.shown_parts(stored) == (path.removesuffix(" > "), name)
    assert roles.owner_of(stored) is None
    assert not roles.is_order_name(stored)
    assert stored != roles.INTERRUPTION_NAME


@given(paths, names, st.sampled_from(sorted(roles.SUFFIXES)))
def test_an_attachment_names_its_call(path, name, role):
    stored = path + roles.escape(name)
    attached = f"{stored}[7]{roles.SUFFIXES[role]}"
    assert (roles.owner_of(attached), roles.attachment_role(attached)) == ((stored, 7), role)


@pytest.mark.parametrize("name", ["charge", "items[0] charge", "a > b", "note 'x'", "C:\\temp", "failed"])
def test_a_name_that_no_key_of_the_engine_can_equal_is_stored_unchanged(name):
    assert roles.escape(name) == name


@pytest.mark.parametrize("role", Role)
def test_a_stored_role_overrules_the_name(role):
    assert roles.role_of(entry("charge[0] failed", roles.KINDS[role], role=role.value)) is role


GROUP = {
    "parent_id": "{fp:1}:00000000-0000-4000-8000-000000000001",
    "group": 0,
    "size": 1,
    "attempt_index": 0,
}
CHILDREN = msgspec.msgpack.encode(
    (msgspec.json.encode(GROUP | {"first_child_id": GROUP["parent_id"]}), "json")
)
OLD = [
    (entry("charge"), Role.STEP),
    (entry("items[0] charge"), Role.STEP),
    (entry("child care"), Role.STEP),
    (entry("flowfabric order 17"), Role.STEP),
    (entry("items[0] timeout"), Role.STEP),
    *((entry(name, started_at=1), Role.STEP) for name in ("a[0] failed", "race", "note 'x'", "waitpoint x")),
    (entry("sleep", SLEEP), Role.SLEEP),
    (entry("a[0] failed", WAIT), Role.WAIT),
    (entry("f/0 > race"), Role.WINNERS),
    (entry("child mail", value=CHILDREN), Role.CHILDREN),
    (entry("cancel child 0"), Role.CHILD_CANCELLATION),
    (entry("ff.submit mail", started_at=1), Role.SUBMISSION),
    (entry("ff.run.result x"), Role.RUN_CALL),
    (entry("waitpoint x"), Role.WAITPOINT),
    (entry("note 'x'"), Role.NOTES),
    (entry("set_tags 'x'"), Role.TAGS),
    (entry("usage team"), Role.USAGE),
    (entry("usage (reservation)"), Role.RESERVATION),
    (entry("on_rollback x", compensation=CompensationState.REGISTERED), Role.COMPENSATION),
    (entry("a" * 64, started_at=1, compensation=CompensationState.DONE), Role.UNDO),
    (entry("a" * 64, SLEEP, failed_try=FailedTry(step="a", number=1, error="")), Role.TRY),
    (entry("a" * 64, SLEEP, process=ProcessUsage(pid=1)), Role.PROCESS),
    *((entry(f"f/0 > a[3]{suffix}", roles.KINDS[role]), role) for role, suffix in roles.SUFFIXES.items()),
    (entry("flowfabric order of the handler"), Role.ORDER),
    (entry("flowfabric order 0123456789abcdef"), Role.ORDER),
    (entry("flowfabric order timer 0123456789abcdef", SLEEP), Role.TIMER),
    (entry("left at work", SLEEP), Role.INTERRUPTION),
    (entry("task.state 12ab json[0] copy"), Role.STATE_COPY),
]


@pytest.mark.parametrize(("old", "role"), OLD, ids=lambda value: getattr(value, "name", "")[:40])
def test_an_entry_of_an_earlier_format_gets_its_role_from_its_fields_and_name(old, role):
    assert roles.role_of(old) is role
