"""Formatting of operator overrides, shared by the ``budget``, ``quota`` and ``schedule`` subcommands."""

from argparse import Namespace
from collections.abc import Sequence

from flowfabric.cli.output import print_result, printable
from flowfabric.contracts.overrides import Override, OverridesRemoved
from flowfabric.core.instants import shown_time


def override_fields(overrides: Sequence[Override]) -> list[tuple[str, str]]:
    """Return a ``show`` output field for each override: its value, declared value, time, actor and reason."""
    fields = []
    for override in overrides:
        actor, reason = override.actor and f" by {override.actor}", override.reason and f": {override.reason}"
        fields.append(("override", f"{override}, set {shown_time(override.changed_at)}{actor}{reason}"))
    return fields


def overridden_settings(overrides: Sequence[Override]) -> str:
    """Return the names of the overridden settings, as a table cell for ``list``."""
    return ", ".join(override.setting for override in overrides) or "-"


def print_removed(arguments: Namespace, removed: tuple[Override, ...]) -> int:
    """Report the outcome of ``remove-overrides``."""
    lines = [f"removed from {arguments.name}: {override}" for override in removed]
    lines = lines or [f"{arguments.name} had no {'such ' if arguments.setting else ''}overrides"]
    return print_result(arguments, OverridesRemoved(removed=removed), *map(printable, lines))
