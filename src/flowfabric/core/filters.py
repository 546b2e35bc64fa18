"""Whether an execution fits a filter, and the terms and reasons under which indexes have it."""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final

from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.contracts.states import AttemptType, LifecyclePhase, TerminalOutcome
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.tokens import LINK_PATTERN, MAC_PATTERN
from flowfabric.core.vocabulary import Continuation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from flowfabric.contracts.filters import ExecutionFilter
    from flowfabric.core.records import Execution

FAILURES: Final = frozenset({TerminalOutcome.FAILED, TerminalOutcome.EXPIRED})
RETRYING: Final = "retrying"
"""The term of work that is retried."""

REASON_CHARS_COMPARED: Final = 300
ELLIPSIS: Final = "…"
_WORD: Final = re.compile(r"""\bb?'[^']*'|(?<!\w)'[^']*'|"[^"]*"|[^\s,;()\[\]{}<>='"]+""")
_VARIABLE: Final = re.compile(r"""[\d@/\\'"]|\w\.\w""")
_CUT_TOKEN: Final = re.compile(rb"(?<=[:#])[\w-]{16,}\Z")
_SECRET: Final = re.compile(f"(?<=:){MAC_PATTERN}|{LINK_PATTERN}")
_ERROR_CLASS: Final = re.compile(r"(\w+\.)*[A-Z]\w*[a-z]:")


def matches(execution: Execution, wanted: ExecutionFilter) -> bool:
    """Whether the execution fits a filter whose instants are milliseconds; see ``ExecutionFilter.at``."""
    return (
        wanted.kind in (None, execution.execution_kind)
        and wanted.lane in (None, execution.lane_id)
        and wanted.flow_id in (None, execution.flow_id)
        and (wanted.parent_id is None or wanted.parent_id == execution.parent_id)
        and (wanted.version is None or wanted.version == execution.version)
        and (wanted.state is None or wanted.state == public_state(execution))
        and not (wanted.open and is_terminal(execution))
        and (not wanted.retrying or is_retrying(execution))
        and wanted.required_tags.items() <= execution.tags.items()
        and (wanted.since is None or ended_or_created_at(execution) >= int(wanted.since))
        and (wanted.changed_after is None or execution.last_transition_at > int(wanted.changed_after))
        and (wanted.reason is None or _contains(reason_of(execution), wanted.reason.casefold()))
        and (wanted.reason_id is None or wanted.reason_id == reason_id_of(execution))
    )


def _contains(reason: str, part: str) -> bool:
    """What may be a token is only found whole, or a reader could spell it out search by search."""
    if part not in reason.casefold():
        return False
    return (
        part in _SECRET.sub(lambda found: found[0] if found[0].casefold() in part else "*", reason).casefold()
    )


def ended_or_created_at(execution: Execution) -> int:
    """The instant that ``since`` is compared with."""
    return execution.completed_at or execution.created_at


def is_retrying(execution: Execution) -> bool:
    """Whether an attempt has failed, and the execution waits for the next one or runs it."""
    if execution.phase is LifecyclePhase.ACTIVE:
        return execution.attempt is not None and execution.attempt.attempt_type is AttemptType.RETRY
    return execution.phase is LifecyclePhase.RUNNABLE and execution.continuation is Continuation.RETRY


def search_terms(tags: Mapping[str, str], *, retrying: bool) -> list[str]:
    """The terms of an execution, or of a filter. A trace's tags have none, or all traced work would pay."""
    terms = [digest(key, value) for key, value in tags.items() if key not in TRACE_TAGS.values()]
    return [*terms, RETRYING] if retrying else terms


def digest(*parts: str) -> str:
    """Stands for texts of any length in an index."""
    return hashlib.sha256("\x00".join(parts).encode(errors="surrogatepass")).hexdigest()[:24]


def reason_of(execution: Execution) -> str:
    """Why it has failed, was cancelled or is retried; empty if none of these."""
    retried = execution.retry_reason if is_retrying(execution) else ""
    return execution.failure_reason or execution.cancellation_reason or retried


def failure_step_of(execution: Execution) -> str:
    """The step whose failure has ended the execution, or its latest attempt; empty if there is none."""
    attempt = execution.attempt
    return attempt.failure_step if attempt and attempt.generation == execution.replay_count else ""


def reason_id_of(execution: Execution) -> str:
    """What similar failures have in common; empty unless the execution has failed or expired."""
    if execution.outcome not in FAILURES:
        return ""
    return execution.reason_id or digest(
        execution.execution_kind,
        execution.outcome,
        generalize(failure_step_of(execution)),
        generalize(execution.failure_reason),
    )


def generalize(reason: str) -> str:
    """A reason without its numbers, quotations and addresses. Names of error classes stay.

    >>> generalize("boto.S3Error: no 'a b' at https://example.org/7, isn't there (try=3)")
    "boto.S3Error: no … at …, isn't there (try=…)"
    """

    def general(word: re.Match[str]) -> str:
        return ELLIPSIS if _VARIABLE.search(word[0]) and not _ERROR_CLASS.fullmatch(word[0]) else word[0]

    return _WORD.sub(general, reason)[:REASON_CHARS_COMPARED]


def beginning_of(data: bytes, size: int) -> str:
    """The first bytes as text. A token that would be cut is left out.

    >>> beginning_of(b"see k1:" + b"a" * 64, 70), beginning_of(b"at 12:30", 7)
    ('see k1:', 'at 12:3')
    """
    return (data if len(data) <= size else _CUT_TOKEN.sub(b"", data[:size])).decode(errors="ignore")


def common_text(*reasons: str) -> str:
    """What some reasons of one group have in common.

    >>> common_text("HTTP 503 for order 7", "HTTP 503 for order 12")
    'HTTP 503 for order …'
    """
    columns = zip(*map(_WORD.findall, reasons), strict=False)
    common = (words[0] if len(set(words)) == 1 else ELLIPSIS for words in columns)
    return beginning_of(
        _WORD.sub(lambda _: next(common, ELLIPSIS), reasons[0]).encode(), REASON_CHARS_COMPARED
    )
