r"""Control characters in settings, which usually come from the backslash of a Windows path.

TOML, YAML, ``.env`` files and Python all read ``"data\flows.db"`` as a name with a form feed.
"""

import re
from typing import Final

from flowfabric.errors import InvalidInput

BACKSLASH_ADVICE: Final = "Write a path with / in place of \\"
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_AFTER_COMMA: Final = re.compile(r",[ \t\r\n]+")


def refuse_control_characters(text: str, source: str) -> None:
    """Raise ``InvalidInput`` for a control character, without showing the text, which may be a secret.

    A text may end with a line break, as a file's content does, and a list may continue on the next line.
    """
    if found := _CONTROL.search(_AFTER_COMMA.sub(",", text).rstrip("\r\n ")):
        raise InvalidInput(
            f"{source} has a control character ({found[0]!r}), perhaps from a backslash between double "
            f"quotes. {BACKSLASH_ADVICE}, or double the backslash.",
            field=source,
            rule="no control characters",
        )
