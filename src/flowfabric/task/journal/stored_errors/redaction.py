"""Recognising credentials in an exception, so that they are not stored.

A credential is recognised by the name of its attribute, key, header or parameter, by its position in a URL,
or by its format. Once recognised, it is masked everywhere else too, for example in a response.
"""

from __future__ import annotations

import re
from typing import Any, Final

MASK: Final = "***"
CREDENTIAL_CHARS_MIN: Final = 8
"""The minimum length that a recognised credential needs in order to be masked wherever else it appears.

A shorter credential could match unrelated text by chance.
"""
CREDENTIALS_MAX: Final = 100

_HUMP: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_SECRET_NAME: Final = re.compile(
    r"(password|passwd|passphrase|secret|apikey|authtoken|accesstoken)\d?$"
    r"|(^|_)(pwd|auth|authorization|credentials?|cookies?|secret_value|token"
    r"|(api|access|auth|private|secret|signing|encryption|subscription|license)_key)$"
)
_HARMLESS_TOKEN: Final = re.compile(r"(next|page|pagination|continuation|sync|idempotency|request)_token$")
_SECRET_HOLDER: Final = re.compile(r"(^|_)(auth|credentials?|cookies?|secrets|env|environ|request_headers)$")
_AMBIGUOUS_NAME: Final = re.compile(r"token|auth|credentials?", re.IGNORECASE)
"""A pattern for names such as ``token``, under which a short value is probably not a credential.

The value is more likely a parser token or the name of an authentication method.
"""
_SECRET_IN_QUERY: Final = re.compile(r"(^|_)(key|sig|signature)$")
_HEADER: Final = re.compile(r"(authorization|cookie)$", re.IGNORECASE)
_PLAIN_WORD: Final = re.compile(r"[a-z]{1,12}")
"""A pattern for a short word, such as the validation message in ``{"password": "required"}``."""

_USERINFO: Final = re.compile(r"(?<=://)[^/\s?#'\"]{1,1024}(?=@)")
_HEADER_LINE: Final = re.compile(
    r"(authorization['\"]?: ?b?['\"]?(?:[a-z]+ )?|\bbearer )([\w.~+/=-]{8,})"
    r"|(cookie['\"]?: ?b?['\"]?)([\w.-]{1,256}=[^\r\n'\"\\]+)",
    re.IGNORECASE,
)
_KEY_FORMATS: Final = re.compile(
    r"(?<![\w-])(?:(?:sk-|[sr]k_(?:live|test)_|gh[opsu]_|xox[abp]-)[\w-]{16,}|eyJ[\w-]{8,}\.eyJ[\w-]+\.[\w-]+)"
)
"""A pattern for JSON Web Tokens, and for the API keys of LLM providers, Stripe, GitHub and Slack."""
_ASSIGNMENT: Final = re.compile(
    r"(?<![\w-])(?P<name>[\w-]{0,64}(?:passw(?:or)?d|pwd|passphrase|secret|token|key|sig|signature|auth|credential))"
    r"(?P<sign>=(?:b?['\"])?|['\"]: ?b?['\"](?=[^\s'\"]+['\"])|(?<=-key): |(?<=-token): )"
    r"(?P<value>[^\s&'\",;)\\]+)",
    re.IGNORECASE,
)


class Redactor:
    """A helper that masks the credentials in one exception, and remembers those that it has seen."""

    def __init__(self) -> None:
        self.seen: set[str] = set()

    def is_secret_attribute(self, name: str, value: Any) -> bool:
        """Return whether an attribute holds a credential or a collection of credentials."""
        text = _as_text(value)
        if text is None:
            is_empty = value is None or issubclass(type(value), (int, float))
            return not is_empty and _SECRET_HOLDER.search(_normalised(name)) is not None
        if not _is_credential(name, text):
            return False
        self._remember(name, text)
        return True

    def is_secret_item(self, key: Any, value: Any) -> bool:
        """Return whether a mapping item or header holds a credential.

        A message about a credential, as in ``{"password": "required"}``, is not treated as a credential.
        """
        name, text = _as_text(key), _as_text(value)
        if not name or not text or not _is_credential(name, text):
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

    def mask(self, text: str) -> str:
        """Return the text with its credentials replaced by asterisks."""
        for credential in sorted(self.seen, key=len, reverse=True):
            text = text.replace(credential, MASK)
        text = _KEY_FORMATS.sub(MASK, text)
        text = _USERINFO.sub(self._mask_userinfo, text)
        text = _HEADER_LINE.sub(self._mask_header, text)
        return _ASSIGNMENT.sub(self._mask_assignment, text)

    def _mask_userinfo(self, match: re.Match[str]) -> str:
        self._remember("", match[0].split(":", 1)[-1])
        return MASK

    def _mask_header(self, match: re.Match[str]) -> str:
        start, value = filter(None, match.groups())
        if _PLAIN_WORD.fullmatch(value):
            return match[0]
        self._remember(start, value)
        return f"{start}{MASK}"

    def _mask_assignment(self, match: re.Match[str]) -> str:
        name, sign, value = match.groups()
        is_in_query = match.string[match.start() - 1 : match.start()] in ("?", "&")
        is_secret = _is_credential(name, value) or (
            is_in_query and _SECRET_IN_QUERY.search(_normalised(name))
        )
        if not is_secret or (":" in sign and _PLAIN_WORD.fullmatch(value)):
            return match[0]
        self._remember(name, value)
        return f"{name}{sign}{MASK}"

    def _remember(self, name: str, text: str) -> None:
        if "cookie" in name.lower():
            values = [pair.partition("=")[2] for pair in text.split(";")]
        else:
            values = text.split()[-1:] if "authorization" in name.lower() else [text]
        for value in values:
            is_distinct = len(value) >= CREDENTIAL_CHARS_MIN and not _PLAIN_WORD.fullmatch(value)
            if is_distinct and len(self.seen) < CREDENTIALS_MAX:
                self.seen.add(value)


def is_secret_name(name: str) -> bool:
    """Return whether a value stored under this name is a credential.

    >>> [is_secret_name(name) for name in ("X-Api-Key", "accessToken", "max_tokens", "NextToken", "key")]
    [True, True, False, False, False]
    """
    name = _normalised(name)
    return _SECRET_NAME.search(name) is not None and _HARMLESS_TOKEN.search(name) is None


def _is_credential(name: str, text: str) -> bool:
    if text in ("", "None", "True", "False") or not is_secret_name(name):
        return False
    return len(text) >= CREDENTIAL_CHARS_MIN or not _AMBIGUOUS_NAME.fullmatch(name)


def _normalised(name: str) -> str:
    return _HUMP.sub("_", name[-100:]).lower().replace("-", "_").strip("_")


def _as_text(value: Any) -> str | None:
    if issubclass(type(value), bytes):
        return bytes.decode(value, errors="replace")
    return str.__str__(value) if issubclass(type(value), str) else None
