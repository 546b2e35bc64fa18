"""The secrets among the arguments of a call that people are asked to approve.

They are the password fields of the call's schema. Whoever may not see an input's password fields gets
asterisks for them, and may send the asterisks back to leave a secret as it is.
"""

import json
import operator
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.core.password_fields import BY_POSITION, JSON_PART, WHOLE, hide_members, password_names
from flowfabric.core.payloads.payload_marks import without_marks
from flowfabric.core.question_texts import CHANGED_TO, DIGEST_IS
from flowfabric.errors import InvalidInput
from flowfabric.util.json_text import exact_text, parse_exact
from flowfabric.util.redaction import MASK
lazy from flowfabric.contracts.questions import QuestionInfo
lazy from flowfabric.core.records import Question

LISTED_SECRETS: Final = "x-flowfabric-secrets"
"""The keyword that names the secrets, in an answer's schema that has no room for that of the arguments."""
_DIGEST: Final = re.compile(rf"(?<={DIGEST_IS})\w+")
_LOSSLESS: Final = "surrogateescape"


def secret_names(answer_schema: str) -> frozenset[str]:
    """Return the names of the secrets among a call's arguments, given the schema of its approval's answer."""
    has_any = '"password"' in answer_schema or LISTED_SECRETS in answer_schema
    return _secret_names(answer_schema) if has_any else frozenset()


def masked_text(text: str, names: frozenset[str]) -> str:
    """Return a call's arguments, or the text of a question about them, without their secrets.

    >>> masked_text('Call login with {"user":"ana","pin":12}?', frozenset({"pin"}))
    'Call login with {"user":"ana","pin":"***"}?'
    """
    if not names or (start := text.find("{")) < 0:
        return text
    # A digest of the arguments would confirm a guess.
    text = text[:start] + hide_members(_DIGEST.sub(MASK, text[start:]), names)
    # The handler's own words before an edit may have any number of quotation marks.
    words, changed_to, edit = text.partition(CHANGED_TO)
    return words + changed_to + hide_members(edit, names)


def masked_answer(payload: bytes, names: frozenset[str]) -> bytes:
    """Return the payload of an answer without the secrets of its ``arguments``."""
    if not names or b'"arguments"' not in payload:
        return payload
    return hide_members(payload.decode(errors=_LOSSLESS), _members(names)).encode(errors=_LOSSLESS)


def masked_result(result: bytes, names: frozenset[str]) -> bytes:
    r"""Return a step's result without the secrets of a call that it proposes, as a model's response does.

    >>> masked_result(rb'{"args":"{\"pin\":\"12\"}"}', frozenset({"pin"})).decode()
    '{"args":"{\\"pin\\":\\"***\\"}"}'
    """

    def masked_string(part: re.Match[str]) -> str:
        if (part["string"] or "").lstrip('" ').startswith("{"):
            with suppress(ValueError):
                if (hidden := hide_members(text := json.loads(part["string"]), members)) != text:
                    return json.dumps(hidden) + (part["colon"] or "")
        return part[0]

    if not (members := names - {WHOLE, BY_POSITION}):
        return result
    shown = JSON_PART.sub(masked_string, hide_members(result.decode(errors=_LOSSLESS), members))
    return shown.encode(errors=_LOSSLESS)


def masked_question(question: Question, answer_schema: str) -> Question:
    """Return a question whose text has no secrets, for messages that everyone may read."""
    if not (question.arguments and (names := secret_names(answer_schema))):
        return question
    return replace(
        question, text=masked_text(question.text, names), edited=masked_text(question.edited, names)
    )


def without_call_secrets(question: QuestionInfo) -> QuestionInfo:
    """Return an open question with asterisks for the secrets of its call."""
    if not (question.arguments and (names := secret_names(question.payload_schema))):
        return question
    return replace(
        question,
        question=masked_text(question.question, names),
        arguments=masked_text(question.arguments, names),
        answers=tuple(
            replace(answer, payload=masked_answer(answer.payload.encode(), names).decode())
            for answer in question.answers
        ),
    )


def unmasked_answer(payload: bytes, arguments: str, answer_schema: str) -> bytes:
    """Return an answer in which each masked secret has the value that it has in the call's ``arguments``.

    Raises:
        InvalidInput: the answer approves a mask that stands for no particular value.
    """
    if not (arguments and MASK.encode() in payload and (names := secret_names(answer_schema))):
        return payload
    try:
        text, answer = payload.decode(), parse_exact(without_marks(payload, "json"))
        shown, real = ({"arguments": parse_exact(one)} for one in (hide_members(arguments, names), arguments))
        secrets = _members(names) if answer.get("approved") else frozenset()  # A refusal needs no secret.
        values = iter(list(_masked_values(answer, (shown, real), "$", secrets)))
    except InvalidInput:
        raise
    except ValueError, AttributeError, RecursionError:
        return payload  # The checks that follow refuse it.

    def unmask(part: re.Match[str]) -> str:
        is_mask = part["string"] and not part["colon"] and json.loads(part["string"]) == MASK
        return exact_text(next(values, MASK)) if is_mask else part[0]

    return JSON_PART.sub(unmask, text).encode()


def _members(names: frozenset[str]) -> frozenset[str]:
    return frozenset("arguments" if name == WHOLE else name for name in names)


def _masked_values(
    given: Any, former: tuple[Any, Any], path: str, secrets: frozenset[str], *, is_secret: bool = False
) -> Iterator[Any]:
    """Yield the value for each mask in a part of an answer, in order.

    ``former`` is the part's counterpart with and without masks, or None twice if it has none.
    """
    shown, real = former
    if given == MASK:
        if shown != MASK and is_secret:
            rule = f"{path}: it is not clear which secret the asterisks stand for; enter the secret itself"
            raise InvalidInput(field="payload", rule=rule, rule_is="problem")
        yield real if shown == MASK else MASK
    elif isinstance(given, dict):
        for name, value in given.items():
            old = (shown[name], real[name]) if isinstance(shown, dict) and name in shown else (None, None)
            is_inside = is_secret or name in secrets
            yield from _masked_values(value, old, f"{path}.{name}", secrets, is_secret=is_inside)
    elif isinstance(given, list):
        for index, value in enumerate(given):
            if MASK not in exact_text(value):
                continue
            at = _former_index(index, given, shown) if isinstance(shown, list) else None
            old = (None, None) if at is None else (shown[at], real[at])
            yield from _masked_values(value, old, f"{path}[{index}]", secrets, is_secret=is_secret)


def _former_index(index: int, given: list[Any], shown: list[Any]) -> int | None:
    """Return where an item of an edited list was before, so that no item gets another's secret."""
    item, is_in_range = given[index], index < len(shown) <= len(given)
    if is_in_range and shown[index] == item:
        return index
    if (count := shown.count(item)) or not is_in_range:
        return shown.index(item) if count == 1 else None
    if len(shown) != len(given) or shown[index] in given:
        return None
    # An edited item is the one at its place if no other has changed, or if it resembles that one most.
    likeness = [_equal_fields(item, former) for former in shown]
    is_likest = likeness[index] > max(likeness[:index] + likeness[index + 1 :], default=0)
    return index if is_likest or sum(map(operator.ne, given, shown, strict=True)) == 1 else None


def _equal_fields(item: Any, other: Any) -> int:
    if not (isinstance(item, dict) and isinstance(other, dict)):
        return 0
    return sum(name in other and other[name] == value for name, value in item.items())


@lru_cache(maxsize=256)
def _secret_names(answer_schema: str) -> frozenset[str]:
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        root = json.loads(answer_schema)
        shared = {keyword: part for keyword, part in root.items() if keyword.startswith(("x-", "$defs"))}
        own = json.dumps(root["properties"]["arguments"] | shared)
        return password_names(own).union(map(str, root.get(LISTED_SECRETS, ())))
    return frozenset()
