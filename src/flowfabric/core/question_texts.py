"""The text of a question about a call, which always shows the arguments that an approval would allow."""

import hashlib
import json
import re
from itertools import islice
from typing import Any, Final

from flowfabric.contracts.limits import TEXT_CHARS_MAX
lazy from flowfabric.core.records import Question

ITEM_CHARS: Final = 8
"""The ratio between the length limits for strings and for collections in shortened tool arguments.

If strings are cut to ``n`` characters, lists and dicts are cut to ``n // ITEM_CHARS`` items.
"""
DIGEST_IS: Final = "The digest of all arguments is "
CHANGED_TO: Final = " The arguments have been changed to "


def question_text(name: str, shown: str, notice: str = "") -> str:
    """Return the text of the question about a call. Long arguments are shortened, and ``notice`` is added."""
    if len(question := f"Call {name} with {shown}?") <= TEXT_CHARS_MAX:
        return question
    notice = notice or f"\nThis is shortened. {DIGEST_IS}{_digest(shown)}."
    room = limit = TEXT_CHARS_MAX - len(f"Call {name} with ?{notice}")
    arguments = json.loads(shown)
    while len(text := _compact(_shortened(arguments, limit))) > room and limit > ITEM_CHARS:
        limit = limit * 9 // 10
    return f"Call {name} with {text[:room]}?{notice}"


def current_text(question: Question) -> str:
    """Return the text that people are shown now."""
    return edited_text(question.name, question.text, question.edited)


def edited_text(name: str, text: str, edited: str) -> str:
    """Return a question's text after its call's arguments have been replaced by ``edited``, if that is set.

    A text from ``question_text`` gets the new arguments. The handler's own words can only be added to.

    >>> edited_text("pay", 'Call pay with {"cents":9}?', '{"cents":5}')
    'Call pay with {"cents":5}?'
    >>> edited_text("pay", "Pay 9 cents?", '{"cents":5}')
    'Pay 9 cents? The arguments have been changed to {"cents":5}'
    """
    if not edited:
        return text
    try:
        standard = question_text(name, edited)
    except ValueError, RecursionError:  # An approver's JSON must not break the list of all questions.
        standard = f"Call {name} with {edited[:TEXT_CHARS_MAX]}…?"
    start = f"Call {name} with "
    if not text or re.fullmatch(rf"{re.escape(start)}\{{.*\?(\nThis is shortened\..*)?", text):
        return standard
    arguments, _, notice = standard.removeprefix(start).rpartition("?")
    return f"{text}{CHANGED_TO}{arguments}{notice}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _compact(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _shortened(value: Any, limit: int) -> Any:
    """Truncate the long strings, lists and dicts in a value, so that the short ones stay visible.

    >>> _shortened({"body": "x" * 99, "to": ["ada", "bob", "eve"]}, 16)
    {'body': 'xxxxxxxxxxxxxxxx[83 more characters]', 'to': ['ada', 'bob', '[1 more items]']}
    """
    if isinstance(value, str) and len(value) > limit:
        return f"{value[:limit]}[{len(value) - limit} more characters]"
    if not isinstance(value, (list, dict)):
        return value
    count = max(limit // ITEM_CHARS, 1)
    more = [f"[{len(value) - count} more items]"] if len(value) > count else []
    if isinstance(value, list):
        return [*(_shortened(item, limit) for item in value[:count]), *more]
    return {key: _shortened(item, limit) for key, item in islice(value.items(), count)} | dict.fromkeys(more)
