"""The dialog that removes an override from a budget, a quota or a schedule."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.overrides import Override
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog


def removal_dialog(
    request: PageRequest, name: str, overrides: Sequence[Override], command: Command[Any]
) -> Dialog:
    """Build the dialog that removes the override named by the ``setting`` query parameter.

    If that parameter is absent, the dialog removes all overrides.
    """
    setting = request.query("setting")
    effects = [
        f"The setting {override.setting} changes from {override.shown_value} to {override.shown_declared}."
        for override in overrides
        if setting in (None, override.setting)
    ]
    removal = replace(command, settings=(setting,) if setting else ())
    return Dialog(
        title=f"Remove the override of {name}?",
        text=" ".join(effects) or "The override has already been removed. Go back to see the current values.",
        button="Remove the override" if effects else "",
        act=request.act(
            removal, FlashMessage(f"{setting or 'Each setting'} of {name} has its declared value again.")
        ),
    )
