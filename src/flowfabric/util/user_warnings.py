"""Warnings about a user's code or configuration, which all go through ``warn``.

They are log records, because a filter could turn ``warnings.warn`` into an error after an effect.
Each app has a ``WarningLog``. A warning that arises outside any app's work, as in the constructor of
``Cron``, goes to that of the running simulation, or else to that of the app that was created last.
"""

import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol
from weakref import WeakSet

from flowfabric.util.spelling import similar_names
from flowfabric.util.warning_codes import PER_RUN, Code

_logger = logging.getLogger("flowfabric")

REMEMBERED_MAX: Final = 4_096
"""The number of warnings that are not logged again. Beyond it, the oldest is forgotten."""
PER_MINUTE_MAX: Final = 100
"""The number of warnings with one code that are logged in a minute. The next one counts the omitted ones."""


class LoggedWarning(NamedTuple):
    """A warning about an app's code or configuration.

    Attributes:
        code: the stable code, which ``ignore_warnings`` accepts.
        message: what has happened, and what to do.
    """

    code: str
    message: str


class Listener(Protocol):
    """A receiver of all warnings of the process that are not ignored."""

    def warned(self, warning: LoggedWarning, *, is_new: bool) -> None:
        """Take note of a warning. Any thread may call this."""


class WarningLog:
    """The codes that an app ignores, and the warnings that it has logged.

    It has no lock, which a fork could inherit while held. Racing threads at worst log a warning twice.

    Attributes:
        listed: a list to which each logged warning is added, or None.
    """

    listed: list[LoggedWarning] | None = None

    def __init__(self, ignored: Iterable[Code] = ()) -> None:
        self.ignored = frozenset(ignored)
        self._logged: OrderedDict[int, None] = OrderedDict()
        self._minutes: dict[Code, tuple[float, int]] = {}
        self._omitted = Counter[Code]()

    def ignore(self, names: Iterable[str]) -> None:
        """Ignore the codes with these names too. An unknown name, which may be retired, causes a warning."""
        known, names = {str(code): code for code in Code}, list(map(str, names))
        self.ignored |= {known[name] for name in names if name in known}
        for name in names:
            if name not in known:
                similar = similar_names(name, known)
                remedy = f"Remove it, or write {similar[0]!r}" if similar else "Remove it"
                with self.applied():
                    warn(_logger, Code.SETTING_IGNORED, f"no warning to ignore has the code {name!r}", remedy)

    def make_default(self) -> None:
        """Take the warnings that arise outside any app's work from now on."""
        _defaults[0] = self

    @contextmanager
    def overriding_default(self) -> Iterator[None]:
        """Take those warnings during the block, in all threads, even if apps are created meanwhile."""
        _defaults.append(self)
        try:
            yield
        finally:
            _defaults.remove(self)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Take the warnings of the block, and of the asyncio tasks that it starts."""
        token = origin.set((self, "", ""))
        try:
            yield
        finally:
            origin.reset(token)

    def admit(self, code: Code, key: object) -> int | None:
        """Return None if a warning is not to be logged, or else how many the rate limit has omitted."""
        digest, now = hash((code, key)), time.monotonic()
        if digest in self._logged:
            return None
        began, count = self._minutes.get(code, (now, 0))
        if now >= began + 60:
            began, count = now, 0
        if count >= PER_MINUTE_MAX:
            self._omitted[code] += 1
            return None
        self._minutes[code], self._logged[digest] = (began, count + 1), None
        if len(self._logged) > REMEMBERED_MAX:
            self._logged.popitem(last=False)
        return self._omitted.pop(code, 0)


origin: Final[ContextVar[tuple[WarningLog, str, str] | None]] = ContextVar(
    "flowfabric_warning_origin", default=None
)
"""The log for the current code's warnings, with its handler's name and its execution's id, if it has any."""
MUTED: Final = WarningLog(Code), "", ""
"""The origin of a rehearsal. Its log records are dropped, so its warnings must not be remembered."""
listeners: Final[WeakSet[Listener]] = WeakSet()
_defaults: Final = [WarningLog()]


def current_log() -> WarningLog:
    """Return the log that takes the current code's warnings."""
    current = origin.get()
    return _defaults[-1] if current is None else current[0]


def warn(
    logger: logging.Logger,
    code: Code,
    problem: str,
    remedy: str,
    *,
    place: str | None = None,
    handler: str = "",
) -> None:
    """Log a warning once for each code, handler and place, and for each run if it is in ``PER_RUN``.

    Args:
        logger: the logger.
        code: the warning's code.
        problem: one sentence on what has happened.
        remedy: one sentence on what to do.
        place: a text that identifies the cause within the handler. Defaults to ``problem``.
        handler: the name of the handler that it is about. Defaults to the running one.
    """
    log, running, execution_id = origin.get() or (_defaults[-1], "", "")
    if code in log.ignored:
        return
    place = (problem if place is None else place).replace(execution_id, "")
    omitted = log.admit(code, (execution_id if code in PER_RUN else handler or running, place))
    warning = LoggedWarning(str(code), f"{problem.removesuffix('.')}. {remedy.removesuffix('.')}.")
    for listener in listeners.copy():
        listener.warned(warning, is_new=omitted is not None)
    if omitted is None:
        return
    if log.listed is not None:
        log.listed.append(warning)
    # Error trackers group records by their template, so each code has its own.
    template, others = f"%s%s [{code}]", f" {omitted:,} more were not logged." if omitted else ""
    logger.warning(template, warning.message, others, stacklevel=2)
