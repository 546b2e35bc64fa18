"""The identity of a request in a journal of format 3, whose step names lack the address.

Such a journal names a thread pool's request after a hash of its masked text. The patterns here only reproduce
that hash. They are a part of the store format, and must not follow the masking of diagnostics.
"""

import hashlib
import re
from typing import Any, Final

from flowfabric.integrations.http_steps.identities import Identity, address_of, boundary_of, label_of
from flowfabric.integrations.http_steps.slices import in_slices
from flowfabric.util.redaction import is_secret_name

MASKED_BYTES_MAX: Final = 1024 * 1024
"""A larger request is hashed as it is, because the patterns would block the event loop."""

_MASK: Final = "***"
_SECRET_CHARS_MIN: Final = 8
_PLAIN_WORD: Final = re.compile(r"[a-z]{1,12}")
_AMBIGUOUS_NAME: Final = re.compile(r"token|auth|credentials?", re.IGNORECASE)
_QUERY_NAME: Final = re.compile(r"(?:^|[_-]|(?<=[a-z0-9])(?=[A-Z]))(?i:key|sig|signature)$")
_USERINFO: Final = re.compile(r"(?<=://)[^/\s?#'\"]{1,1024}(?=@)")
_HEADER_LINE: Final = re.compile(
    r"(authorization['\"]?: ?b?['\"]?(?:[a-z]+ )?|\bbearer )([\w.~+/=-]{8,})"
    r"|(cookie['\"]?: ?b?['\"]?)([\w.-]{1,256}=[^\r\n'\"\\]+)",
    re.IGNORECASE,
)
_KEY_FORMATS: Final = re.compile(
    r"(?<![\w-])(?:(?:sk-|[sr]k_(?:live|test)_|gh[opsu]_|xox[abp]-)[\w-]{16,}|eyJ[\w-]{8,}\.eyJ[\w-]+\.[\w-]+)"
)
_ASSIGNMENT: Final = re.compile(
    r"(?<![\w-])(?P<name>[\w-]{0,64}(?:passw(?:or)?d|pwd|passphrase|secret|token|key|sig|signature|auth|credential))"
    r"(?P<sign>=(?:b?['\"])?|['\"]: ?b?['\"](?=[^\s'\"]+['\"])|(?<=-key): |(?<=-token): )"
    r"(?P<value>[^\s&'\",;)\\]+)",
    re.IGNORECASE,
)


async def old_identity_of(request: Any, *, is_in_order: bool) -> Identity:
    """Return the identity of a request whose body has been read."""
    data = request.url.raw_path + b" " + request.content
    if boundary := boundary_of(request):
        data = data.replace(boundary, b"")
    text = data.decode(errors="replace")
    if not is_in_order and len(data) <= MASKED_BYTES_MAX:
        text = _masked(text, _secrets_of(request))
    digest, label = hashlib.blake2b(digest_size=8), label_of(request)
    await in_slices(digest.update, text.encode())
    content = digest.hexdigest()
    return Identity(
        label=label, name=label, address=address_of(request), content=content, fingerprint=content
    )


def _secrets_of(request: Any) -> list[str]:
    url = str(request.url)
    values = [found[0].split(":", 1)[-1] for found in _USERINFO.finditer(url)]
    values += [found["value"] for found in _ASSIGNMENT.finditer(url) if _is_secret(found)]
    for name, value in request.headers.multi_items():
        if name.endswith("cookie"):
            values += [pair.partition("=")[2] for pair in value.strip().split(";")]
        elif name.endswith("authorization"):
            values += value.split()[-1:]
        elif is_secret_name(name) and " " not in value.strip():
            values.append(value.strip())
    return [value for value in values if len(value) >= _SECRET_CHARS_MIN and not _PLAIN_WORD.fullmatch(value)]


def _masked(text: str, secrets: list[str]) -> str:
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, _MASK)
    text = _USERINFO.sub(_MASK, _KEY_FORMATS.sub(_MASK, text))
    return _ASSIGNMENT.sub(_masked_assignment, _HEADER_LINE.sub(_masked_header, text))


def _masked_header(found: re.Match[str]) -> str:
    start, value = filter(None, found.groups())
    return found[0] if _PLAIN_WORD.fullmatch(value) else start + _MASK


def _masked_assignment(found: re.Match[str]) -> str:
    return found["name"] + found["sign"] + _MASK if _is_secret(found) else found[0]


def _is_secret(found: re.Match[str]) -> bool:
    name, sign, value = found.groups()
    if ":" in sign and _PLAIN_WORD.fullmatch(value):
        return False
    if found.string[found.start() - 1 : found.start()] in ("?", "&") and _QUERY_NAME.search(name):
        return True
    is_long_enough = len(value) >= _SECRET_CHARS_MIN or not _AMBIGUOUS_NAME.fullmatch(name)
    return value not in ("None", "True", "False") and is_secret_name(name) and is_long_enough
