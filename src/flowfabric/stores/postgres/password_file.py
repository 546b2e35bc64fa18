"""Reading PostgreSQL's password file as libpq does. asyncpg ignores its escapes."""

import getpass
import logging
import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from flowfabric.util import platform
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

_FIELD: Final = r"((?:\\.|[^\\:])*)"
_ENTRY: Final = re.compile(rf"(?!#){_FIELD}:{_FIELD}:{_FIELD}:{_FIELD}:(.*)")
_ESCAPE_OR_END: Final = re.compile(r"\\(.)|:.*")
_DEFAULT_SOCKET_FOLDERS: Final = ("/tmp", "/run/postgresql", "/var/run/postgresql")  # noqa: S108
"""Where the usual builds of libpq look for a socket. Only there does a socket match ``localhost``."""

_logger = logging.getLogger("flowfabric.stores")


class PasswordFile:
    """The named or the default password file, as it is now. It is not read if a password is given directly.

    Args:
        parameters: the driver's parameters.

    Attributes:
        problem: what is wrong with the file and what to do, or the empty string.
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

    def password(self, host: str | None, port: int | None) -> str:
        """Return the password for an address. None stands for the default host or port.

        Without any, the password is the empty string, which keeps the driver from reading the file itself.
        """
        if not self._lines:
            return self._given or ""
        parameters, host = self._parameters, host or "localhost"
        user = parameters.get("user") or os.environ.get("PGUSER") or getpass.getuser()
        database = parameters.get("dbname") or os.environ.get("PGDATABASE") or user
        number = str(port or parameters.get("port") or os.environ.get("PGPORT") or 5432)
        hosts = (host, "localhost") if host in _DEFAULT_SOCKET_FOLDERS else (host,)
        for entry in filter(None, map(_ENTRY.fullmatch, self._lines)):
            *fields, password = entry.groups()
            wanted = zip(fields, [hosts, [number], [database], [user]], strict=True)
            if all(field == "*" or _unescaped(field) in values for field, values in wanted):
                return _unescaped(password)
        return ""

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
            text = path.read_text("utf-8-sig", "replace")
            if "\ufffd" in text or "\0" in text:  # As in libpq, the other lines still apply.
                self.problem = f"The password file {path} is not UTF-8 text. Save it as UTF-8."
            return text.split("\n")
        problem = f"password file {path} is ignored, because {reason}"
        self.problem = f"The {problem}. {remedy}."
        warn(_logger, Code.SETTING_IGNORED, f"the {problem}", remedy, handler="*")
        return []


def _unescaped(text: str) -> str:
    r"""Return a text's first field, without its escapes.

    >>> print(_unescaped(r"a\:b\\c:comment"))
    a:b\c
    """
    return _ESCAPE_OR_END.sub(r"\1", text)
