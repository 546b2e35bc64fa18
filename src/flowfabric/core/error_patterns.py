"""Error patterns, by which failures are grouped.

A pattern is an error's text with ``…`` in place of its ids, amounts, times, paths and quoted strings. HTTP
statuses and hosts stay, because errors that differ in them have different causes and need different remedies.
"""

import re
from collections.abc import Iterable
from itertools import groupby
from typing import Final

from flowfabric.util.redaction import mask

ELLIPSIS: Final = "…"
CHARS_COMPARED: Final = 300
CHARS_LABELLED: Final = 400
CHARS_SEARCHED: Final = 4_000

_WORD: Final = re.compile(r"""\bb?'[^']*'|(?<!\w)'[^']*'|"[^"]*"|[^\s,;()\[\]{}<>='"]+""")
_VARIABLE: Final = re.compile(r"""[\d@/\\'"]|\w\.\w""")
_ERROR_CLASS: Final = re.compile(r"(\w+\.)*[A-Z]\w*[a-z]:")
_PUNCTUATION: Final = re.compile(r"""(b?['"])?[./:!?]?['"]?""")

_PHRASES: Final = (
    "moved permanently|(?<=302 )found|see other|not modified|(?:temporary|permanent) redirect|bad request"
    "|unauthorized|payment required|forbidden|(?<=404 )not found|method not allowed|not acceptable"
    "|proxy authentication|(?<=409 )conflict|(?<=410 )gone|length required|precondition (?:failed|required)"
    "|(?:request entity|payload|content) too large|unsupported media type|unprocessable|(?<=423 )locked"
    "|failed dependency|too early|too many requests|(?:request|gateway) time-?out|not implemented"
    "|bad gateway|service (?:temporarily )?unavailable|insufficient storage"
    "|(?:client |(?:internal )?server )?error"
)
"""The phrases that follow a status. One that may also follow an id counts only after its own number."""
_END: Final = r"(?![\w%]|[-.,:/]\d)"
_STATUS_NAME: Final = (
    r"http(?:/[\d.]{1,3})?|(?:http)?status(?:.?code)?|(?:error|response).?code"
    r"|(?:http ?|api|\w{0,20}(?:status|response|server|client))(?:error|exception)"
)
_ANSWERED: Final = (
    r"\b(?:answered|replied|responded|response|returned|failed|code|error occurred)(?: with)?(?: an?)?"
    r"|\b(?:got|received)(?: an?|(?= \d{3} (?:from|response|status)))|(?<!key)(?<!value)(?<!index)error"
)
_NO_NOUN: Final = r"(?! (?!(?:after|and|at|during|for|from|in|on|response|status|to|when|while|with)\b)\w)"
_STATUSES: Final = (
    # HTTP 503; status_code=503; Error code: 529; ClientResponseError: 503
    rf"""(?:\b|(?<=_))(?:{_STATUS_NAME})[\s:='"(\[]{{1,4}}(?:is |was |of )?(?P<kept>[1-5]\d\d){_END}""",
    # answered 503; failed: 502; <Response [503]>; but not "returned 500 rows" or "expected 100, got 450"
    rf"""(?:{_ANSWERED})[\s:='"(\[]{{1,4}}(?P<kept>[45]\d\d){_END}{_NO_NOUN}""",
    # OverloadedError: 529 Overloaded; but not "ValueError: 500 EUR is too much"
    r"^(?:[\w.]{1,200}: )?(?P<kept>[45]\d\d)(?-i::? (?:[A-Z](?![A-Z]{2}\b)|\{))",
    # 503 Service Unavailable; 402 Client Error
    rf"(?<![\w.-])(?P<kept>(?:30[1-478]|[45]\d\d):? (?:{_PHRASES}))\b",
)
_NAME: Final = r"[a-z\d](?:[\w.-]{0,250}[a-z\d])?"
_DOMAINS: Final = (
    "ai|app|biz|cloud|co|com|consul|corp|dev|edu|eu|example|gov|info|internal|invalid|io|lan|local|localhost"
    "|net|online|org|shop|site|store|svc|tech|test|xyz|at|au|be|br|ca|ch|cn|cz|de|dk|es|fi|fr|ie|in|it|jp|kr"
    "|me|mx|nl|no|nz|pl|pt|ru|se|sg|tr|tv|ua|uk|us|za"
)
"""The endings that show a name without any context to be a host's, and not that of a file or a person."""
_HOST_WORD: Final = "host(?: ?name)?|server (?:at|on)"
_NO_USER: Final = r"""(?![^\s/'"]{0,250}@)"""
_HOSTS: Final = (
    rf"\b(?P<kept>https?://(?:{_NAME}|\[[\da-f:]+\])){_NO_USER}",
    rf"""://(?:[^\s/'"]{{0,250}}@)?(?P<kept>{_NAME}){_NO_USER}""",
    rf"""\b(?:{_HOST_WORD})[\s:='"]{{1,4}}(?=\d*[a-z.])(?P<kept>{_NAME}){_NO_USER}""",
    rf"(?<![\w.@/\\:-])(?=[a-z])(?P<kept>{_NAME}):(?:80|443|\d{{4,5}})\b{_NO_USER}",
    rf"(?<![\w.@/\\-])(?P<kept>{_NAME}\.(?:{_DOMAINS})|\d{{1,3}}(?:\.\d{{1,3}}){{3}})(?![\w@-]|\.\w)",
)
_KEPT: Final = [re.compile(one, re.IGNORECASE) for one in (*_STATUSES, *_HOSTS)]


def pattern_of(error: str) -> str:
    """Return the pattern of an error or of a step's name.

    >>> pattern_of("boto.S3Error: HTTP 503 for 'a b' at https://example.org/7, isn't there (try=3)")
    "boto.S3Error: HTTP 503 for … at https://example.org…, isn't there (try=…)"
    """
    facts = (found for one in _KEPT for found in one.finditer(error, 0, CHARS_SEARCHED))
    kept = {at for found in facts for at in range(*found.span("kept"))}

    def general(word: re.Match[str]) -> str:
        if not _is_variable(word[0]):
            return word[0]
        if kept.isdisjoint(range(*word.span())):
            return ELLIPSIS
        runs = groupby(range(*word.span()), kept.__contains__)
        parts = [(is_kept, "".join(error[at] for at in run)) for is_kept, run in runs]
        return "".join(text if is_kept else _blanked(text) for is_kept, text in parts)

    return _WORD.sub(general, error)[:CHARS_COMPARED]


def coarse_pattern_of(error: str) -> str:
    """Return a pattern without statuses and hosts, by which releases up to 0.2.0 have stored their groups."""
    return _WORD.sub(lambda word: ELLIPSIS if _is_variable(word[0]) else word[0], error)[:CHARS_COMPARED]


def common_text(errors: Iterable[str]) -> str:
    """Return the masked text that the errors of a group have in common, with ``…`` where they differ.

    >>> common_text(f"no 'name' in order {one} at https://a.example/{one}" for one in (7, 12))
    "no 'name' in order … at https://a.example…"
    """
    whole, *others = sorted(set(errors))
    first = mask(whole, 0, CHARS_LABELLED)  # The result has no word that this one lacks.
    others = [other[:CHARS_LABELLED] for other in others]
    columns = zip(*map(_WORD.findall, (first, *others)), strict=False)

    def common(_: re.Match[str]) -> str:
        words = set[str](next(columns, ()))
        if len(words) == 1:
            return words.pop()
        shown = pattern_of(min(words, default=ELLIPSIS))  # The addresses of one host still show it.
        return shown if shown == ELLIPSIS or all(pattern_of(one) == shown for one in words) else ELLIPSIS

    return _WORD.sub(common, first) + (ELLIPSIS if len(whole) > CHARS_LABELLED else "")


def _is_variable(word: str) -> bool:
    return bool(_VARIABLE.search(word)) and not _ERROR_CLASS.fullmatch(word)


def _blanked(text: str) -> str:
    """Return a part of a variable word unchanged if it is punctuation, or else ``…`` in its quotes."""
    if _PUNCTUATION.fullmatch(text):
        return text
    opening, closing = (one if one in "'\"" else "" for one in (text[0], text[-1]))
    return f"{opening}{ELLIPSIS}{closing}"
