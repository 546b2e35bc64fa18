"""Loading of server and worker settings from flags, the environment and the settings file."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flowfabric.cli.exits import invalid_as_usage
from flowfabric.settings import (
    COMMON,
    EVERYTHING,
    WORKER,
    fill_environment,
    read_file,
    read_values,
    unread_variables,
    variable,
)

if TYPE_CHECKING:
    from argparse import Namespace

log = logging.getLogger("flowfabric.cli")


def settings_file(arguments: Namespace) -> Path | None:
    """Return the path of the settings file given by ``--config`` or ``FF_CONFIG``, if any.

    Raises:
        UsageError: ``FF_CONFIG`` is set but empty.
    """
    with invalid_as_usage():
        name = arguments.config or variable("FF_CONFIG")
    return Path(name) if name else None


def settings_flags(arguments: Namespace) -> dict[str, Any]:
    """Return the settings given as command-line flags, by name. The value is None for an omitted flag."""
    flags = {**vars(arguments), "url": arguments.url_given, "namespace": arguments.namespace_given}
    return {setting.name: flags.get(setting.name) for setting in EVERYTHING if setting.has_flag}


def worker_settings(arguments: Namespace) -> dict[str, Any]:
    """Return a worker's settings, and copy the settings file into the environment for the app to read.

    Raises:
        UsageError: a value is invalid.
    """
    file = settings_file(arguments)
    with invalid_as_usage():
        file_values = read_file(file)
        settings = read_values((*COMMON, *WORKER), settings_flags(arguments), os.environ, file_values)
    fill_environment(file_values, os.environ)
    return settings


def warn_of_unread_variables() -> None:
    """Warn about environment variables that look like settings but are not, usually because of a typo."""
    for name, advice in unread_variables(os.environ).items():
        log.warning("the environment variable %s is not read. %s", name, advice)
