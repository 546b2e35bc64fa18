"""Recognising a credential by the name that precedes it, as in a query, a mapping or a command line.

What follows the name of a credential is a secret, unless it is recognised as a flag, a message or source
code. A wrong guess therefore tends to hide a word rather than show a secret. Searching takes linear time.
"""

import re
from collections.abc import Iterator
from functools import cache
from typing import Final

CREDENTIAL_CHARS_MIN: Final = 8
"""The minimum length that a recognised credential needs in order to be masked wherever else it appears.

A shorter credential could match unrelated text by chance.
"""
NAME_CHARS_MAX: Final = 100
JUDGED_CHARS_MAX: Final = 256
"""How much of an unquoted value decides whether it is a secret. The bound keeps the search linear."""

# Every process imports this module, and few need most of its patterns, so each is compiled on first use.
_regex: Final = cache(re.compile)

_ENDINGS: Final = ("password", "passwd", "passphrase", "secret", "apikey", "authtoken", "accesstoken")
_LAST_WORDS: Final = (
    "pwd", "auth", "authorization", "credential", "credentials", "cookie", "cookies", "secret_value", "token",
    "api_key", "access_key", "auth_key", "private_key", "secret_key", "signing_key", "encryption_key",
    "subscription_key", "license_key",
)  # fmt: skip
_LAST_WORDS_IN_QUERY: Final = ("key", "sig", "signature")
_STEMS: Final = sorted({name.rpartition("_")[2] for name in _ENDINGS + _LAST_WORDS + _LAST_WORDS_IN_QUERY})
_SECRET_NAME: Final = rf"({'|'.join(_ENDINGS)})\d?$|(^|_)({'|'.join(_LAST_WORDS)})$"
_HARMLESS_TOKEN: Final = r"(next|page|pagination|continuation|sync|idempotency|request)_token$"  # noqa: S105 - a pattern
_AMBIGUOUS_NAMES: Final = ("token", "auth", "credential", "credentials", "cookies")
"""The names under which a short value is more likely a parser token or an authentication method."""

_NAME_END: Final = (
    rf"(?:{'|'.join(_STEMS)})\d?[_-]{{0,2}}"
    r"""(?P<close>['"]?\]?)"""
    r"(?P<sign>=|[ +\t]++=(?!=)>?[ +\t]*+|[ +]?:[ +\t]*+|,[ +]?|[ +]++)"
)
"""A pattern for the last word of a possible credential name, and the separator before its value."""
_QUOTED: Final = (
    r"""[> ]?[bru]?(?P<quote>"{3}|'{3}|['"])(?P<value>"""
    r"(?s:(?!(?P=quote))[^\\]|\\.)*+(?=(?P=quote)(?![\w/]))"
    r"|(?:(?!(?P=quote))[^\\\r\n]|\\.)*+"
    r")(?P=quote)?"
)
"""A pattern for a string literal. One that is not closed ends with its line."""
_BARE: Final = r"""[^\s&'",;)\\]+"""
_SCHEME: Final = r"(?i:bearer|basic|digest|token|negotiate|ntlm|apikey|key|bot)(?:[ +]|%20)"
_WORD: Final = r"[A-Za-z][a-z]{0,15}[.:]?"
_FIELD_NAME: Final = r"[A-Za-z][a-z]{0,15}([_-][A-Za-z][a-z]{0,15})*"
_CLASS_NAME: Final = r"([A-Z]++[a-z]++){2,}"
_CALL: Final = r"[A-Za-z_][\w.]*[(\[]"
_EXPRESSION: Final = (
    r"([a-z_.]{3,}+|[A-Z][a-z]{2,}+)++[(\[]|[a-z_]+(\.[A-Za-z_]+)+[\]}]*$|<[\w.]+>?$|[(\[{]+[a-z_.\]}]*$"
    r"|[|>]-?$|(str|bytes|bool|SecretStr|SecretBytes)$"
)
"""A pattern for a call, an attribute, a placeholder, the start of a collection, or a type."""
_MEASURE: Final = r"\d{1,5}(\.\d+)?(ms|s)?|<.*>"
"""A pattern for a count, a duration or a special token, as in ``time_to_first_token=120ms``."""
_OBJECT_KEY: Final = r".*\.[a-z][a-z0-9]{1,6}|([a-z0-9_.=-]*+(/|%2[Ff]))++[a-z0-9_.=-]*"
"""A pattern for an object store's key in ``?key=``: a file name or a path."""
_SENTENCE: Final = r"[^\Wa-z\d_][^\W\d]*+( [\w'(),-]++)++\."
_FLAGS: Final = ("", "none", "null", "true", "false", "yes", "no")
_MESSAGE_WORDS: Final = frozenset({
    "blank", "cannot", "characters", "denied", "empty", "expected", "expired", "failed", "incorrect",
    "invalid", "mismatch", "missing", "must", "not", "required", "short", "should", "too", "unset", "weak",
    "wrong",
})  # fmt: skip
_WORDS_ABOUT_OPTIONS: Final = ("and", "argument", "flag", "for", "is", "option", "or", "to", "was", "with")


def named_credentials(text: str, *, only_certain: bool = False) -> Iterator[tuple[str, int, int]]:
    """Yield the name of each credential in a text, and the start and end of its value.

    ``only_certain`` leaves out the notations that ordinary messages have too, for text that a re-run reads.
    """
    for name, notation, start, end in _candidates(text):
        if not only_certain or _is_certain(name, notation, text[max(0, start - 4) : start], text[start:end]):
            yield name, start, end


def _is_certain(name: str, notation: str, before: str, value: str) -> bool:
    if name.lower() == "authorization":  # It is also the code of a card payment.
        return False
    if name.lower() == "key":  # It also names an issue or an object.
        return len(value) >= 2 * CREDENTIAL_CHARS_MIN
    if notation in ("query", "keyword", "option") or name.lower().endswith(("-key", "-token")):
        return True
    is_single_string = _regex(r"""[:=][ +]?b?['"]$""").search(before) is not None
    return is_single_string and notation != "label" and not (" " in value or _regex(_WORD).fullmatch(value))


def _candidates(text: str) -> Iterator[tuple[str, str, int, int]]:
    """Yield the name, the notation, and the start and end of the value of each credential."""
    lowered = text.replace("İ", "i").lower()  # No other character gets longer in lower case.
    search, position = _regex(_NAME_END).search, 0
    while found := search(lowered, position):
        name_end, position = found.start("close"), found.end()
        head = text[max(0, name_end - NAME_CHARS_MAX) : name_end].rpartition("\n")[2]
        name = _regex(r"[^\w-]").split(head[::-1], 1)[0][::-1]
        before = head.removesuffix(name)
        if not (notation := _notation(name, before, found)):
            continue
        is_key = notation == "query" and normalised(name).rpartition("_")[2] in _LAST_WORDS_IN_QUERY
        if not (is_key or is_secret_name(name)):
            continue

        literals = _literals(text, position)
        for literal in literals:
            # In `input("Password: ")`, the quote ends the string that contains the name.
            is_in_string = not found["close"] and before.count(literal["quote"]) % 2
            if is_in_string and _regex(r"[\s)\]},]").match(literal["value"]):
                break
            start, position = _after_scheme(name, text, literal.start("value")), literal.end("value")
            if _is_secret(name, notation, text[start:position]):
                yield name, notation, start, position
            else:
                # A message may quote a credential. Each level of recursion needs another kind of quote.
                for inner, inner_notation, first, last in _candidates(text[start:position]):
                    yield inner, inner_notation, start + first, start + last
        if literals or "," in found["sign"]:
            continue

        start = _after_scheme(name, text, position)
        if bare := _regex(_BARE).match(text, start, start + JUDGED_CHARS_MAX):
            end = _end_of_unquoted(name, notation, before, bare)
            if _is_secret(name, notation, text[start:end]):
                rest = _regex(_BARE).match(text, end) if end - start == JUDGED_CHARS_MAX else None
                position = rest.end() if rest else end
                yield name, notation, start, position


def is_secret_name(name: str) -> bool:
    """Return whether a value stored under this name is a credential.

    >>> [is_secret_name(name) for name in ("X-Api-Key", "accessToken", "max_tokens", "NextToken", "key")]
    [True, True, False, False, False]
    """
    name = normalised(name)
    return _regex(_SECRET_NAME).search(name) is not None and _regex(_HARMLESS_TOKEN).search(name) is None


def is_credential(name: str, value: str) -> bool:
    """Return whether the name is a credential's, and the value can be one."""
    if value.rstrip(".]}").lower() in _FLAGS or not is_secret_name(name):
        return False
    return len(value) >= CREDENTIAL_CHARS_MIN or name.lower().lstrip("-") not in _AMBIGUOUS_NAMES


def is_message(value: str) -> bool:
    """Return whether a value is a validation message, as in ``{"password": "too short"}``."""
    words = value.lower().rstrip(".").split()
    return not _MESSAGE_WORDS.isdisjoint(words) or _regex(_SENTENCE).fullmatch(value) is not None


def normalised(name: str) -> str:
    """Return the end of a name in snake case."""
    words: str = _regex(r"(?<=[a-z0-9])(?=[A-Z])").sub("_", name[-NAME_CHARS_MAX:])
    return words.lower().replace("-", "_").strip("_")


def _notation(name: str, before: str, found: re.Match[str]) -> str:
    """Return the notation of a name and its value, such as ``query``, or an empty string if it has none."""
    sign, following = found["sign"].replace("+", " "), found.string[found.end() : found.end() + 1]
    if name.startswith("--") and sign.strip() in ("", ","):
        return "option"
    if sign == "=" and (before.endswith(("?", "&")) or name.startswith("--")):
        return "query" if before.endswith(("?", "&")) else "keyword"
    if "=" in sign and following != "=":
        return "keyword" if sign == "=" else "assignment"
    if ":" in sign and (found["close"] or sign != ":" or following in ("'", '"')):
        return "member" if found["close"] else "label"
    return "pair" if "," in sign and _regex(r"""[(\[]b?['"]$""").search(before) else ""


def _literals(text: str, position: int) -> list[re.Match[str]]:
    """Return the string literal at this position, or those with which a list or tuple there begins."""
    if single := _regex(_QUOTED).match(text, position):
        return [single]
    literals = []
    gap = _regex(r"[(\[]\s*").match(text, position)
    while gap and (literal := _regex(_QUOTED).match(text, gap.end())):
        literals.append(literal)
        gap = _regex(r",[\s+]*").match(text, literal.end())
    return literals


def _after_scheme(name: str, text: str, start: int) -> int:
    scheme = _regex(_SCHEME).match(text, start) if "auth" in name.lower() else None
    return scheme.end() if scheme else start


def _end_of_unquoted(name: str, notation: str, before: str, bare: re.Match[str]) -> int:
    """Return where a value without quotes ends, or its start if it is source code or prose."""
    value, (start, end) = bare[0], bare.span()
    if notation in ("query", "option"):
        return end
    # A traceback quotes source code, such as `connect(password=settings.password)`.
    if value.rpartition(".")[2].lower() == name.lower().lstrip("_"):
        return start
    is_ambiguous = name.lower() in _AMBIGUOUS_NAMES
    if notation == "keyword" and not is_ambiguous:
        return start if _regex(_CALL).fullmatch(value) else end
    if _regex(_EXPRESSION).match(value):
        return start
    if notation == "keyword" or not _regex(_WORD).fullmatch(value):
        return start + len(value.rstrip("]}")) if notation == "member" else end
    # A plain word is a secret only where it does not read as part of a sentence.
    if is_ambiguous or _regex(_CLASS_NAME).fullmatch(name):
        return start
    begins_line = not before.strip() and len(before + name) < NAME_CHARS_MAX
    if notation == "label" and begins_line and (line := _regex(r".+").match(bare.string, start)):
        return int(line.end())
    return end if bare.string[end : end + 1] in "\r\n" else start


def _is_secret(name: str, notation: str, value: str) -> bool:
    if not is_secret_name(name):  # It is a secret only in a query.
        return bool(value) and not (name.lower().endswith("key") and _regex(_OBJECT_KEY).fullmatch(value))
    if not is_credential(name, value) or (
        name.lower().endswith("token") and _regex(_MEASURE).fullmatch(value)
    ):
        return False
    if notation == "option":
        is_usage = value.rstrip("]") == normalised(name).upper() or value in _WORDS_ABOUT_OPTIONS
        return not (is_usage or value.startswith("-") or name.startswith("--no-") or is_message(value))
    if notation == "pair":
        # Two strings in a row may also be a list of fields or of header names.
        is_field = (
            name.lower() in _AMBIGUOUS_NAMES
            or _regex(_FIELD_NAME).fullmatch(value)
            or value[:-1] == name[:-1]
        )
        return not (is_field or is_message(value))
    return notation not in ("member", "label") or not is_message(value)
