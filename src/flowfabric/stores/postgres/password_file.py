"""Reading PostgreSQL's password file as libpq does.

asyncpg reads the file differently: the password is the rest of the line as it stands, and every Unix socket
is ``localhost``. Files that were written for that reading keep working, because it is tried too.
"""

from __future__ import annotations

import getpass
import locale
import logging
import os
import re
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Final

from flowfabric.util import platform
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

_FIELD: Final = r"((?:\\.|[^\\:])*)"
_ENTRY: Final = re.compile(rf"(?!#){_FIELD}:{_FIELD}:{_FIELD}:{_FIELD}:(.*)")
_ESCAPE_OR_END: Final = re.compile(r"\\(.)|:.*")

_logger = logging.getLogger("flowfabric.stores")


class PasswordFile:
    """The named or the default password file, as it is now. It is not read if a password is given directly.

    Args:
        parameters: the driver's parameters.

    Attributes:
        problem: why the file is ignored and what to do, or the empty string.
    """

    def __init__(self, parameters: Mapping[str, str]) -> None:
        self.problem = ""
        self._parameters = parameters
        self._given = parameters.get("password") or os.environ.get("PGPASSWORD")
        try:
            self._lines = [] if self._given else self._read()
        except (
            OSError,
            RuntimeError,
            KeyError,
        ):  # The file or the home directory is missing or inaccessible.
            self._lines = []

    def passwords(self, host: str | None, port: int | None) -> list[str]:
        """Return the passwords to try at an address, in order. None stands for the default host or port.

        Without any, the password is the empty string, which keeps the driver from reading the file itself.
        """
        if not self._lines:
            return [self._given or ""]
        parameters, host = self._parameters, host or "localhost"
        user = parameters.get("user") or os.environ.get("PGUSER") or getpass.getuser()
        database = parameters.get("dbname") or os.environ.get("PGDATABASE") or user
        login = (str(port or parameters.get("port") or os.environ.get("PGPORT") or 5432), database, user)
        # For libpq, only the socket in its default directory is `localhost`, and that depends on its build.
        alias = "localhost" if host.startswith("/") else host
        of_libpq = [_unescaped(_entry_for(self._lines, (name, *login), _unescaped)) for name in (host, alias)]
        of_driver = _entry_for(map(str.strip, self._lines), (alias, *login), str)
        # A failed login is logged, and may count towards a lockout, so begin with the likelier reading.
        has_escapes = "\\:" in of_driver or "\\\\" in of_driver
        ordered = [*of_libpq, of_driver] if has_escapes else [of_driver, *of_libpq]
        return list(dict.fromkeys(filter(None, ordered))) or [""]

    def _read(self) -> list[str]:
        path = Path(
            self._parameters.get("passfile")
            or os.environ.get("PGPASSFILE")
            or platform.postgres_password_file()
        )
        mode = path.stat().st_mode
        if not stat.S_ISREG(mode):
            reason, remedy = "it is not a plain file", "Name a plain file"
        elif platform.is_open_to_others(mode):
            reason, remedy = f"its mode {stat.S_IMODE(mode):04o} gives others access", "Set its mode to 0600"
        else:
            return path.read_text(locale.getpreferredencoding(do_setlocale=False), "replace").split("\n")
        problem = f"password file {path} is ignored, because {reason}"
        self.problem = f"The {problem}. {remedy}."
        warn(_logger, Code.SETTING_IGNORED, f"the {problem}", remedy, handler="*")
        return []


def _entry_for(lines: Iterable[str], wanted: tuple[str, ...], decode: Callable[[str], str]) -> str:
    """Return the rest of the first line whose host, port, database and user match, or the empty string."""
    for entry in filter(None, map(_ENTRY.fullmatch, lines)):
        *fields, rest = entry.groups()
        if all(field == "*" or decode(field) == value for field, value in zip(fields, wanted, strict=True)):
            return str(rest)
    return ""


def _unescaped(text: str) -> str:
    r"""Return a text's first field, without its escapes.

    >>> print(_unescaped(r"a\:b\\c:comment"))
    a:b\c
    """
    return _ESCAPE_OR_END.sub(r"\1", text)
