"""Every interface accepts every option of a submission, except those that are listed here with a reason."""

import json
from datetime import timedelta

import pytest

from flowfabric import Every, FlowFabric, errors
from flowfabric.cli.parser import build_parser
from flowfabric.client.flow_documents import MemberDocument, read_flow
from flowfabric.client.schedules import schedule_creation
from flowfabric.client.submissions import Submissions, SubmitOptions
from flowfabric.contracts import ExecutionPolicy, ScheduleTiming
from flowfabric.contracts.options import OPTION_NAMES, OPTIONS
from flowfabric.engine.ids import new_execution_id
from flowfabric.server.routes.runs import RunDocument
from flowfabric.server.routes.schedules import ScheduleDocument

OUTSIDE_PYTHON = {
    "execution_id": "an id contains its partition, which FlowFabric chooses; callers have idempotency keys",
    "creator": "the interface records who submits, and a caller may not name somebody else",
}
OF_A_SCHEDULE = {
    "execution_id": "each run's id is derived from its scheduled time",
    "idempotency_key": "a key names one run, and each scheduled time is submitted once anyway",
    "key_window": "there is no key",
    "deadline": "it is stored as one instant; the policy's timeout_policy gives each run its own",
    "overlap": "the schedule's timing has its own rule of this name",
}
OF_A_MEMBER = {
    "execution_id": "a member's id is in its flow's partition",
    "idempotency_key": "the key belongs to the whole flow",
    "key_window": "there is no key",
    "overlap": "other members depend on this one, so no other run can stand in for it",
}
OF_A_CHILD = {
    "execution_id": "a child's id is derived from its parent's",
    "idempotency_key": "a child is identified by its position in its parent's journal",
    "key_window": "there is no key",
    "overlap": "the parent waits for this child, so no other run can stand in for it",
}
NOT_ACCEPTED = {
    "ff.submit": {},
    "task.call": OF_A_CHILD,
    "ff.create_schedule": OF_A_SCHEDULE,
    "flow.add": OF_A_MEMBER,
    "run document": OUTSIDE_PYTHON,
    "schedule document": OUTSIDE_PYTHON | OF_A_SCHEDULE,
    "member document": OUTSIDE_PYTHON | OF_A_MEMBER,
    "flowfabric submit": OUTSIDE_PYTHON,
    "flowfabric schedule create": OUTSIDE_PYTHON | OF_A_SCHEDULE,
}
EXAMPLES = {
    "lane": "mail",
    "priority": 7,
    "idempotency_key": "order 7",
    "key_window": 60,
    "delay": 60,
    "deadline": 600,
    "tenant": "acme",
    "tags": {"customer": "acme"},
    "policy": ExecutionPolicy(max_replay_count=3),
    "budgets": ["monthly"],
    "limits": {"tokens": 10},
    "quota": "tenants",
    "quota_key": "acme",
    "lock": "account/7",
    "places": 1,
    "overlap": "skip",
    "on_failure": "apologise",
    "execution_id": new_execution_id(),
    "creator": "ada",
}


class Clock:
    async def now(self):
        return 1_000


def accepted_by(interface):
    return OPTION_NAMES - NOT_ACCEPTED[interface].keys()


def test_python_has_the_listed_options():
    assert SubmitOptions.__annotations__.keys() == OPTION_NAMES == EXAMPLES.keys()
    assert len(OPTIONS) == len(OPTION_NAMES)


@pytest.mark.central
@pytest.mark.parametrize("interface", ["ff.submit", "task.call", "ff.create_schedule", "flow.add"])
async def test_a_python_interface_refuses_only_the_options_that_have_a_reason(interface):
    submissions, timing, accepted = Submissions({}, "default"), Every(timedelta(hours=1)).timing, set()
    for name, value in EXAMPLES.items():
        options = {name: value} | ({"idempotency_key": "order 7"} if name == "key_window" else {})
        try:
            match interface:
                case "ff.submit":
                    await submissions.creations(Clock(), "send", [None], options)
                case "task.call":
                    submissions.require_child("send", options)
                case "ff.create_schedule":
                    await schedule_creation(
                        Clock(), "default", "hourly", timing, handler="send", value=None, options=options
                    )
                case "flow.add":
                    FlowFabric().flow("mailing").add("send", **options)
        except TypeError, errors.InvalidInput:
            continue
        accepted.add(name)
    assert accepted == accepted_by(interface)


@pytest.mark.parametrize(
    ("subject", "document", "other_fields"),
    [
        ("run", RunDocument, {"kind", "input", "arguments", "input_base64"}),
        (
            "schedule",
            ScheduleDocument,
            {"kind", "input", "arguments", "name", *ScheduleTiming.__struct_fields__},
        ),
        ("member", MemberDocument, {"kind", "input", "arguments", "after"}),
    ],
)
def test_a_document_lacks_only_the_options_that_have_a_reason(subject, document, other_fields):
    spellings = {option.name: option.spellings[subject] for option in OPTIONS if subject in option.spellings}
    assert spellings.keys() == accepted_by(f"{subject} document")
    assert set(document.__struct_fields__) - other_fields == set(spellings.values())


def test_a_command_lacks_only_the_options_that_have_a_reason():
    verbs = build_parser()._subparsers._group_actions[0].choices
    # The schedule's own --overlap belongs to its timing.
    commands = {
        "flowfabric submit": verbs["submit"]._option_string_actions.keys(),
        "flowfabric schedule create": verbs["schedule"].specs["create"].options.keys() - {"--overlap"},
    }
    for command, flags in commands.items():
        found = {option.name for option in OPTIONS if option.flag and option.flag.name in flags}
        assert found == accepted_by(command)


async def test_a_member_of_a_document_is_submitted_like_one_that_python_adds():
    options = {name: EXAMPLES[name] for name in accepted_by("member document")}
    member = options | {"kind": "send", "delay": "1m", "deadline": "10m", "policy": {"max_replay_count": 3}}
    read = read_flow(json.dumps({"kind": "mailing", "members": {"send": member}}).encode(), "ada")
    built = FlowFabric().flow("mailing")
    built.add("send", creator="ada", **options)
    commands = [await flow.command(Clock(), Submissions({}, "default"), "monday") for flow in (read, built)]
    assert commands[0] == commands[1]
