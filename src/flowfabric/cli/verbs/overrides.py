"""Overrides on the command line, shown and removed alike for budgets, quotas and schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.cli.output import print_result, printable
from flowfabric.contracts.overrides import OverridesRemoved
from flowfabric.core.instants import shown_time

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Sequence

    from flowfabric.contracts.overrides import Override


def override_fields(overrides: Sequence[Override]) -> list[tuple[str, str]]:
    """One line of ``show`` for each override: its value, the declared one, and who set it when and why."""
    fields = []
    for one in overrides:
        actor, reason = one.actor and f" by {one.actor}", one.reason and f": {one.reason}"
        fields.append(("override", f"{one}, set {shown_time(one.changed_at)}{actor}{reason}"))
    return fields


def overridden_settings(overrides: Sequence[Override]) -> str:
    """The cell of ``list`` that names the overridden settings."""
    return ", ".join(one.setting for one in overrides) or "-"


def print_removed(arguments: Namespace, removed: tuple[Override, ...]) -> int:
    """Report the outcome of ``remove-overrides``."""
    lines = [f"removed from {arguments.name}: {one}" for one in removed]
    lines = lines or [f"{arguments.name} had no {'such ' if arguments.setting else ''}overrides"]
    return print_result(arguments, OverridesRemoved(removed=removed), *map(printable, lines))
