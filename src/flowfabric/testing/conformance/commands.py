"""Tests that send every command, in every situation and as every caller, and compare the results.

The memory store is the reference. A store passes if its results match the expectations table
(``expectations.py``) and its stored data afterwards equals the memory store's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from flowfabric.core.registry import RULES
from flowfabric.core.state import Situation
from flowfabric.engine.layers import operation_name
from flowfabric.stores.memory import MemoryStore
from flowfabric.testing.conformance.base import StoreSuite
from flowfabric.testing.conformance.callers import NOT_ABOUT_ONE, command_types
from flowfabric.testing.conformance.expectations import (
    Table,
    answers_of,
    expected_word,
    render,
    table_text,
)
from flowfabric.testing.conformance.situations import SITUATION_STEPS, situation_named
from flowfabric.testing.dump import differences

if TYPE_CHECKING:
    from pathlib import Path

    from flowfabric.testing.dump import Dump

_reference: dict[str, tuple[Table, Dump]] = {}


async def reference(situation: str) -> tuple[Table, Dump]:
    """Return the memory store's command results and final contents for a situation, computing them once."""
    if situation not in _reference:
        _reference[situation] = await answers_of(MemoryStore(), situation)
    return _reference[situation]


class CommandConformance(StoreSuite):
    """Conformance tests against the expectations table."""

    @pytest.mark.parametrize("situation", SITUATION_STEPS)
    async def test_every_command_answers_as_the_table_says(self, tmp_path: Path, situation: str) -> None:
        """Every command returns the expected result, and leaves the same data as it does in the memory store.

        The test also checks that refused commands, reads and repeated requests commit nothing.
        """
        answers, stored = await answers_of(self.make_store(tmp_path), situation, self.make_bed)
        wrong = {
            cell: f"{word}, not {expected_word(cell)}"
            for cell, word in answers.items()
            if word != expected_word(cell)
        }
        assert not wrong
        _, expected = await reference(situation)
        assert not differences(stored, expected)


async def check_table_is_current() -> None:
    """Assert that ``expectations.toml`` equals the table regenerated from the memory store."""
    table: Table = {}
    for situation in SITUATION_STEPS:
        cells, _ = await reference(situation)
        table |= cells
    assert render(table) == table_text(), (
        "expectations.toml is out of date: regenerate it with `python -m flowfabric.testing.conformance` "
        "and review the diff"
    )


def check_table_is_complete() -> None:
    """Assert that the expectations table covers every situation and every command on a single execution."""
    assert {situation_named(name) for name in SITUATION_STEPS} == set(Situation)
    names = {name for name, (_, fixed) in command_types().items() if not fixed}
    about_one = {
        operation_name(command_type)
        for command_type in RULES
        if "execution_id" in command_type.__struct_fields__
        and operation_name(command_type) not in NOT_ABOUT_ONE
    }
    variants = {"expire_execution", "fail_execution"}
    assert about_one - variants <= names
