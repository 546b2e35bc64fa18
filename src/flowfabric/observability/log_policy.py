"""Which of a handler's log records are stored, and with what text.

Libraries log addresses, statements and parameters at ``INFO``, which the app never chose to record. So their
records are stored from ``WARNING``.
"""

import copy
import logging
import os
import re
import sys
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

from flowfabric.contracts.logs import LOG_MESSAGE_BYTES_MAX
from flowfabric.handlers import Handler
from flowfabric.handlers.signatures import underlying_function
from flowfabric.observability.logs import message_of

type Redaction = Callable[[str], str] | logging.Formatter

STANDARD_LIBRARY: Final = "<standard library>"
RELAYS: Final = frozenset({STANDARD_LIBRARY, "flowfabric", "loguru", "structlog"})
"""The packages that call a logger for other code. Their records are judged by the logger's name."""

_INSTALLED: Final = re.compile(r".*[/\\](?:site|dist)-packages[/\\]([^/\\.]+)")
_is_redacting: Final = ContextVar("flowfabric_is_redacting", default=False)


class LogPolicy:
    """An app's rules for stored log records.

    Args:
        handlers: the app's handlers. The packages that define them are not libraries.
        libraries: the packages and loggers whose records are stored from ``INFO`` nevertheless.
        redact: the app's own redaction, which is applied before FlowFabric's.
    """

    def __init__(
        self,
        handlers: Iterable[Handler[..., Any]] = (),
        libraries: Iterable[str] = (),
        redact: Redaction | None = None,
    ) -> None:
        self._redact = redact
        self._wanted = {*libraries}
        for handler in handlers:
            module = str(getattr(underlying_function(handler.function), "__module__", ""))
            # The handlers of Django's tasks are FlowFabric's own, and are named after the task's function.
            module = handler.kind if module.startswith("flowfabric.") else module
            self._wanted |= {module.partition(".")[0], _package_of_module(module)}
        self._prefixes = tuple(f"{name}." for name in self._wanted)

    def wants(self, record: logging.LogRecord) -> bool:
        """Return whether a record is stored."""
        name = f"{record.name}."
        if record.levelno < logging.INFO or name.startswith("flowfabric.") or _is_redacting.get():
            return False
        if record.levelno >= logging.WARNING or name.startswith(self._prefixes):
            return True
        package = _package_of_file(str(record.pathname))
        if package in RELAYS:
            package = _package_of_module(name.partition(".")[0])
        return package in ("", STANDARD_LIBRARY) or package in self._wanted

    def text_of(self, record: logging.LogRecord) -> str:
        """Return the text to store for a record. If the app's redaction fails, the text says only that."""
        if self._redact is None:
            return message_of(record, LOG_MESSAGE_BYTES_MAX)
        redacting = _is_redacting.set(True)
        try:
            if not isinstance(self._redact, logging.Formatter):
                return message_of(record, LOG_MESSAGE_BYTES_MAX, self._redact)
            # Another formatter may have cached its own text of the traceback.
            own = copy.copy(record)
            own.exc_text = None if own.exc_info else own.exc_text
            line = logging.makeLogRecord({"msg": self._redact.format(own)})
            return message_of(line, LOG_MESSAGE_BYTES_MAX)
        except Exception as error:  # noqa: BLE001 - logging must not fail the handler
            return f"the message is not stored, because redact_logs raised {type(error).__name__}"
        finally:
            _is_redacting.reset(redacting)


def _package_of_module(name: str) -> str:
    module = sys.modules.get(name)
    folders = getattr(module, "__path__", ())
    return _package_of_file(getattr(module, "__file__", None) or next(iter(folders), ""))


@lru_cache(maxsize=1_024)
def _package_of_file(path: str) -> str:
    """Return the installed package that a file belongs to, or ``""`` for the app's own source tree."""
    if installed := _INSTALLED.match(path):
        return installed[1]
    if path.startswith(os.path.dirname(os.__file__) + os.sep):  # noqa: PTH120 - pathlib is slow to import
        return STANDARD_LIBRARY
    return ""
