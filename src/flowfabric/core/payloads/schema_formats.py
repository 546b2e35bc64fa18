"""The values of JSON Schema's keyword ``format``. Each check takes time in proportion to its text."""

import re
from binascii import a2b_base64
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Final
from uuid import UUID
lazy import ipaddress

import msgspec

TYPED_FORMATS: Final = {
    "date": date,
    "date-time": datetime,
    "time": time,
    "decimal": Decimal,
    "duration": timedelta,
    "uuid": UUID,
}
"""The formats that stand for a Python type."""

INTEGER_BITS: Final = {"int32": 32, "int64": 64}

DISPLAY_FORMATS: Final = frozenset({
    "binary", "directory-path", "double", "file-path", "float", "html", "markdown", "multiline", "password",
    "path", "text", "textarea",
})  # fmt: skip
"""The formats that only say how a value is shown or used."""

_LABEL: Final = r"(?!-)(?:[^\W_]|-){1,63}+(?<!-)"
_HOST: Final = rf"(?=.{{1,253}}\Z){_LABEL}(?:\.{_LABEL})*+"
_ATOM: Final = r"[\w!#$%&'*+/=?^`{|}~-]++"
_EMAIL: Final = rf'(?:{_ATOM}(?:\.{_ATOM})*+|"(?:[ !#-\[\]-~]|\\[ -~])*+")@{_HOST}'
_SCHEME: Final = r"[A-Za-z][A-Za-z0-9+.-]*+:"
_URI_PART: Final = r"(?:[\w.~:/?@!$&'()*+,;=|\[\]-]|%[0-9A-Fa-f]{2})*+"
_REFERENCE: Final = rf"{_URI_PART}(?:#{_URI_PART})?"
_POINTER: Final = r"(?:/(?:[^~/]|~[01])*+)*+"


def _matcher(pattern: str, flags: int = re.ASCII) -> Callable[[str], object]:
    return lambda text: re.fullmatch(pattern, text, flags)


def _is_uuid(version: int, text: str) -> bool:
    return msgspec.convert(text, UUID).version == version


TEXT_FORMATS: Final[dict[str, Callable[[str], object]]] = {
    "email": _matcher(_EMAIL, re.UNICODE),
    "idn-email": _matcher(_EMAIL, re.UNICODE),
    "hostname": _matcher(_HOST),
    "idn-hostname": _matcher(_HOST, re.UNICODE),
    # People copy addresses as browsers show them, with letters that are not escaped.
    **dict.fromkeys(("uri", "url", "iri"), _matcher(_SCHEME + _REFERENCE, re.UNICODE)),
    **dict.fromkeys(("uri-reference", "iri-reference"), _matcher(_REFERENCE, re.UNICODE)),
    "json-pointer": _matcher(_POINTER),
    "relative-json-pointer": _matcher(rf"(?:0|[1-9][0-9]*+)(?:#|{_POINTER})"),
    "ipv4": lambda text: ipaddress.ip_address(text).version == 4,  # noqa: PLR2004
    "ipv6": lambda text: ipaddress.ip_address(text).version == 6 and "%" not in text,  # noqa: PLR2004
    "ipvanyaddress": lambda text: ipaddress.ip_address(text).version,
    "byte": lambda text: not text or a2b_base64(text, strict_mode=True),
    "base64": lambda text: not text or a2b_base64(text, strict_mode=True),
    **{f"uuid{version}": partial(_is_uuid, version) for version in range(1, 9)},
}
"""The other formats of texts. For a text that does not fit, a check is false or raises ``ValueError``."""


def has_text_format(text: str, name: str) -> bool:
    """Return whether a text fits one of ``TEXT_FORMATS``."""
    try:
        return bool(TEXT_FORMATS[name](text))
    except ValueError:
        return False
