"""The settings of every command: a flag overrides a variable, which overrides the settings file."""

import logging
import os
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from flowfabric.cli.exits import UsageError, invalid_as_usage
from flowfabric.settings import (
    EVERYTHING,
    Setting,
    fill_environment,
    ignored_warnings,
    read_file,
    read_values,
    require_chosen_store,
    unread_variables,
    variable,
)
from flowfabric.util import constants
from flowfabric.util.user_warnings import WarningLog, warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.cli")


class Sources(NamedTuple):
    """The places that a command's settings come from, kept apart so that an error can name its source."""

    flags: dict[str, Any]
    environment: dict[str, str]
    file: Path | None
    file_values: dict[str, str]

    def read(self, settings: Iterable[Setting]) -> dict[str, Any]:
        """Return the values of these settings by name.

        Raises:
            UsageError: a value is invalid.
        """
        with invalid_as_usage():
            return read_values(settings, self.flags, self.environment, self.file_values)

    def value(self, name: str) -> Any:
        """Return the value of one setting, as ``read`` does."""
        return self.read(setting for setting in EVERYTHING if setting.name == name)[name]


@contextmanager
def applied_settings(arguments: Namespace) -> Iterator[None]:
    """Set ``arguments.settings``, ``url`` and ``namespace``, and export the settings file during the block.

    Apps, clients and child processes read only the environment, so the file's values are copied there.

    Raises:
        UsageError: the settings file is unreadable, or the store or the namespace is not named properly.
    """
    with invalid_as_usage():
        name = arguments.config or variable("FF_CONFIG")
        file = Path(name) if name else None
        flags = {
            setting.name: vars(arguments).get(setting.name) for setting in EVERYTHING if setting.has_flag
        }
        sources = Sources(flags, dict(os.environ), file, read_file(file))
        url = sources.value("url")
        # An app may name its own store.
        if vars(arguments).get("app") is None:
            require_chosen_store(os.environ, url)
    arguments.settings = sources
    arguments.url_given, arguments.url = flags["url"], url or constants.DEFAULT_URL
    arguments.namespace_given = flags["namespace"]
    arguments.namespace = sources.value("namespace") or constants.DEFAULT_NAMESPACE

    exported = dict(sources.environment)
    fill_environment(sources.file_values, exported)
    if file is not None:
        exported["FF_CONFIG"] = str(file.absolute())
    changes = dict(exported.items() - sources.environment.items())
    try:
        try:
            os.environ.update(changes)
        except ValueError as error:
            raise UsageError(
                f"{file} has a character that environment variables cannot hold here. "
                "Use a UTF-8 locale, such as LANG=C.UTF-8, or remove the character."
            ) from error
        warnings = WarningLog()
        warnings.ignore(ignored_warnings())
        warnings.make_default()
        yield
    finally:
        for name in changes:
            os.environ.pop(name, None)
        os.environ.update({name: text for name, text in sources.environment.items() if name in changes})


def warn_of_unread_variables() -> None:
    """Warn about environment variables that look like settings but are not, usually because of a typo."""
    for name, advice in unread_variables(os.environ).items():
        warn(log, Code.SETTING_IGNORED, f"the environment variable {name} is not read", advice)
