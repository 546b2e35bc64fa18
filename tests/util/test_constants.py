"""The constants that the command line uses agree with the enums that they stand for."""

import ast
import inspect
from typing import get_args

import pytest

from flowfabric.cli.parser import parse_arguments
from flowfabric.client.cron import CatchUpName, OverlapName
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.events import Family
from flowfabric.contracts.flows import FlowCancellationPolicy
from flowfabric.contracts.schedules import CatchUp, Overlap, ScheduleTiming
from flowfabric.contracts.states import PublicState
from flowfabric.server.auth import Role
from flowfabric.util import constants


def test_the_module_imports_nothing() -> None:
    tree = ast.parse(inspect.getsource(constants))
    assert [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)] == []


@pytest.mark.parametrize(
    ("choices", "enum", "not_offered"),
    [
        (constants.STATES, PublicState, {"resumable"}),
        (constants.EVENT_FAMILIES, Family, set()),
        (constants.ROLES, Role, set()),
        (constants.OVERLAP_POLICIES, Overlap, set()),
        (constants.CATCH_UP_POLICIES, CatchUp, set()),
        (constants.HARD_LIMIT_POLICIES, OnHardLimit, {"fail"}),
        (constants.FLOW_CANCELLATION_POLICIES, FlowCancellationPolicy, {"flow_only"}),
    ],
)
def test_choices_equal_their_enum(choices, enum, not_offered) -> None:
    assert sorted([*choices, *not_offered]) == sorted(enum)


def test_the_command_line_has_the_default_policies_of_a_schedule() -> None:
    arguments, timing = parse_arguments(["schedule", "list"]), ScheduleTiming()
    assert (arguments.overlap, arguments.catch_up) == (timing.overlap, timing.catch_up)


def test_the_literals_of_cron_name_the_same_policies() -> None:
    assert get_args(OverlapName) == constants.OVERLAP_POLICIES
    assert get_args(CatchUpName) == constants.CATCH_UP_POLICIES
