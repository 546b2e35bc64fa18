"""Masking secrets in diagnostics: logs, error messages, tracebacks and reasons. Values never pass here.

A credential is recognised by the name of its attribute, key, header or parameter, by its position in a URL,
or by its format. Once recognised, it is masked in the rest of the text too. Escaped text is read as its
recipient would read it, and only the secret's own characters are replaced. Masking takes linear time.

A secret is recognised even if it is percent-encoded or escaped up to three times, but not if its beginning is
cut off, or if it spans several lines without quotes. Neither ``-p …`` nor ``password:…`` without a space is
recognised. If the whole name is ``token``, ``auth``, ``credential(s)`` or ``cookies``, values in tuples or
under 8 characters stay visible.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

from flowfabric.util.answer_tokens import answer_token_spans
from flowfabric.util.named_credentials import (
    CREDENTIAL_CHARS_MIN,
    is_credential,
    is_secret_name,
    named_credentials,
    normalised,
)
from flowfabric.util.unescaping import readings

__all__ = ["MASK", "Redactor", "is_secret_name", "mask"]

MASK: Final = "***"
CREDENTIALS_MAX: Final = 100
MARGIN_CHARS: Final = 8_192
"""How much text beyond a cut is read, in order to recognise a secret that the cut splits."""
USER_CHARS_MAX: Final = 19
"""The longest user name in a URL that is not taken for an API key."""

_SECRET_HOLDER: Final = re.compile(r"(^|_)(auth|credentials?|cookies?|secrets|env|environ|request_headers)$")
_HEADER: Final = re.compile(r"(authorization|cookie)$", re.IGNORECASE)
_PLAIN_WORD: Final = re.compile(r"[a-z]{1,12}")

_CONTAINER_SCHEMES: Final = ("abfs", "abfss", "wasb", "wasbs")
"""The schemes whose URLs have the name of a container in place of a user."""
_USERINFO: Final = re.compile(r"://([^/\s?#'\"]{1,1024})@")
_HEADER_LINE: Final = re.compile(
    r"(authorization['\"]?:[ +]?b?['\"]?(?:[a-z]+[ +])?(?=[\w.~+/=-]{8})|\bbearer[ +]{1,8})([\w.~+/=-]{6,})"
    r"|(cookie['\"]?: ?b?['\"]?)([\w.-]{1,256}=[^\r\n'\"\\]+)",
    re.IGNORECASE,
)
_HEADER_WORDS: Final = ("authorization", "bearer", "cookie")
_PROSE: Final = re.compile(r"[A-Za-z][a-z]{0,15}\.?")
_KEY_PREFIXES: Final = ("sk-", "k_live_", "k_test_", "gho_", "ghp_", "ghs_", "ghu_", "xox", "eyj", "ff_")
_KEY_FORMATS: Final = re.compile(
    r"(?<![\w-])(?:(?:sk-|[sr]k_(?:live|test)_|gh[opsu]_|xox[abp]-)[\w-]{16,}|eyJ[\w-]{8,}\.eyJ[\w-]+\.[\w-]+"
    r"|ff_(?!WyJ7ZnA6)(?=[\w-]{0,42}[A-Z])[\w-]{40,})"
)
"""A pattern for JSON Web Tokens, and the API keys of LLM providers, Stripe, GitHub, Slack and FlowFabric."""
_PRIVATE_KEY: Final = r"(?s)-----BEGIN[A-Z +]{1,20}PRIVATE[ +]KEY-----.*?(?:KEY-----|(?=['\"])|\Z)"


def mask(text: str, start: int = 0, end: int | None = None) -> str:
    """Return ``text[start:end]`` with its answer tokens, API keys and passwords replaced by asterisks.

    Let this function truncate a text, because the part of a secret that a cut leaves cannot be recognised.

    >>> mask("cannot reach postgresql://ana:hunter2@db/work"), mask("GET /a?to=%2Fb%3Fapi_key%3Dq7Zx%26c")
    ('cannot reach postgresql://ana:***@db/work', 'GET /a?to=%2Fb%3Fapi_key%3D***%26c')
    """
    return Redactor().mask(text, start, end)


class Redactor:
    """Masks the secrets in related texts, such as an exception's parts, and remembers those it has seen.

    Args:
        is_for_rerun: whether a handler gets the text back, so that answer tokens and doubtful secrets stay.
    """

    def __init__(self, *, is_for_rerun: bool = False) -> None:
        self.seen: set[str] = set()
        self._is_for_rerun = is_for_rerun

    def is_secret_attribute(self, name: str, value: Any) -> bool:
        """Return whether an attribute holds a credential or a collection of credentials."""
        text = _as_text(value)
        if text is None:
            is_empty = value is None or issubclass(type(value), (int, float))
            return not is_empty and _SECRET_HOLDER.search(normalised(name)) is not None
        if not is_credential(name, text):
            return False
        self._remember(name, text)
        return True

    def is_secret_item(self, key: Any, value: Any) -> bool:
        """Return whether a mapping item or header holds a credential.

        A message about a credential, as in ``{"password": "required"}``, is not treated as a credential.
        """
        name, text = _as_text(key), _as_text(value)
        if not name or not text or not is_credential(name, text):
            return False
        if not _HEADER.search(name) and (" " in text or _PLAIN_WORD.fullmatch(text)):
            return False
        self._remember(name, text)
        return True

    def is_secret_after(self, previous: Any, value: Any) -> bool:
        """Return whether a sequence item is a credential, judging by the item before it.

        Examples are the value in a header's name-value pair and the argument after ``--password``.
        """
        name, text = _as_text(previous), _as_text(value)
        if not name or not text or " " in name:
            return False
        is_header = name.lower() == "authorization" or (name.lower() == "cookie" and "=" in text)
        is_option_or_header = name.lower().startswith(("--", "x-", "api-", "set-", "proxy-"))
        return (is_header or is_option_or_header) and self.is_secret_item(name, text)

    def mask(self, text: str, start: int = 0, end: int | None = None) -> str:
        """Return ``text[start:end]`` with its secrets replaced by asterisks; see ``mask``."""
        if not text:
            return text
        start, end, _ = slice(start, end).indices(len(text))
        offset = max(0, start - MARGIN_CHARS)
        views = list(readings(text[offset : end + MARGIN_CHARS]))
        found = [(view, span) for view in views for span in self._recognised(view.text)]
        found += [(view, span) for view in views for span in self._repeated(view.text)]
        spans = sorted((offset + view.origin(one), offset + view.origin(two)) for view, (one, two) in found)
        parts: list[str] = []
        for first, last in spans:
            if first < end and last > start:
                if first > start or not parts:
                    parts += text[start:first], MASK
                start = last
        return "".join(parts) + text[start:end]

    def _recognised(self, text: str) -> Iterator[tuple[int, int]]:
        if not self._is_for_rerun:
            yield from answer_token_spans(text)
        # Looking for a word is many times faster than these patterns, and most texts have none of the words.
        has = text.lower().__contains__
        if any(map(has, _KEY_PREFIXES)):
            yield from (key.span() for key in _KEY_FORMATS.finditer(text))
        for address in _USERINFO.finditer(text):
            user, colon, password = address[1].partition(":")
            if not colon and text.endswith(_CONTAINER_SCHEMES, 0, address.start()):
                continue
            if len(user) > USER_CHARS_MAX or (colon and not password):
                self._remember("", password or user)
                yield address.span(1)
            elif password:
                self._remember("", password)
                yield address.end(1) - len(password), address.end(1)
        for header in _HEADER_LINE.finditer(text) if any(map(has, _HEADER_WORDS)) else ():
            name, value = filter(None, header.groups())
            if not _PROSE.fullmatch(value):
                self._remember(name, value)
                yield header.end() - len(value), header.end()
        if has("-----begin"):
            yield from (key.span() for key in re.finditer(_PRIVATE_KEY, text))
        for name, start, end in named_credentials(text, only_certain=self._is_for_rerun):
            self._remember(name, text[start:end])
            yield start, end

    def _repeated(self, text: str) -> Iterator[tuple[int, int]]:
        for credential in self.seen:
            end = 0
            while (start := text.find(credential, end)) >= 0:
                end = start + len(credential)
                yield start, end

    def _remember(self, name: str, text: str) -> None:
        if "cookie" in name.lower():
            values = [pair.partition("=")[2] for pair in text.split(";")]
        else:
            values = text.split()[-1:] if "authorization" in name.lower() else [text]
        for value in values:
            is_distinct = len(value) >= CREDENTIAL_CHARS_MIN and not _PLAIN_WORD.fullmatch(value)
            if is_distinct and len(self.seen) < CREDENTIALS_MAX:
                self.seen.add(value)


def _as_text(value: Any) -> str | None:
    if issubclass(type(value), bytes):
        return bytes.decode(value, errors="replace")
    return str.__str__(value) if issubclass(type(value), str) else None
