"""The dialog that removes an override from a budget, a quota or a schedule."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import Dialog

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.overrides import Override


def removal_dialog(visit: Visit, name: str, overrides: Sequence[Override], command: Command[Any]) -> Dialog:
    """Ask before the override that ``setting=`` names is removed, or all of them if it names none."""
    setting = visit.query("setting")
    effects = [
        f"The setting {one.setting} changes from {one.value} to {one.declared or 0}."
        for one in overrides
        if setting in (None, one.setting)
    ]
    removal = replace(command, settings=(setting,) if setting else ())
    return Dialog(
        title=f"Remove the override of {name}?",
        text=" ".join(effects) or "The override has already been removed.",
        button="Remove the override",
        act=visit.act(removal, Said(f"{setting or 'Each setting'} of {name} has its declared value again.")),
    )
