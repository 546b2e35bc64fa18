"""Explanations of executions that wait for signals, for people or for other executions."""

from itertools import islice
from typing import Final

from flowfabric.contracts.conditions import OperatorOnly, TimeoutOnly
from flowfabric.contracts.explaining import Detail, WaitingReason
from flowfabric.contracts.policy import TimeoutBehavior
from flowfabric.core import questions
from flowfabric.core.conditions import Unmet, unmet_nodes
from flowfabric.core.explain.facts import NAMES_SHOWN_MAX, Facts, Reason, counted, listing
from flowfabric.core.records import Blocker, Question, Suspension, Waitpoint, child_id
from flowfabric.core.rules.shared.mailbox_pages import count_by_name
from flowfabric.core.rules.suspensions.resume import resume_condition
lazy from flowfabric.core.call_secrets import masked_question
lazy from flowfabric.core.explain.commands import api_request
lazy from flowfabric.core.question_texts import current_text

_AFTER_TIMEOUT: Final[dict[str, str]] = {
    TimeoutBehavior.FAIL: ", and the run then fails",
    TimeoutBehavior.CANCEL: ", and the run is then cancelled",
    TimeoutBehavior.EXPIRE: ", and the run then expires",
    TimeoutBehavior.ESCALATE: ", and is then left to an operator",
}
_RESUME_IT: Final = "Resume the run through the API, or cancel it."


def explain_suspended(facts: Facts) -> Reason:
    """Explain an execution that waits for signals or answers, and perhaps for other executions too."""
    execution, suspension = facts.execution, facts.suspension
    resume = api_request("resume_execution", execution)
    if suspension is None:
        return Reason(WaitingReason.SUSPENDED, "Waiting for an operator.", _RESUME_IT, command=resume)
    condition = resume_condition(suspension)
    unmet = tuple(unmet_nodes(condition, suspension.satisfiers))
    asked = [
        masked_question(question, waitpoint.payload_schema)
        for waitpoint in facts.waitpoints
        if (question := questions.open_question(waitpoint))
    ]
    # Beside other waits, the suspension's condition is only "any signal", and the waitpoints have the names.
    waits = [
        waitpoint
        for waitpoint in facts.waitpoints
        if waitpoint.wait is not None and waitpoint.waitpoint_id in suspension.waitpoint_ids
    ]
    is_shared = bool(waits) and suspension.continuation_metadata_pointer is None
    signals = _missing_signals(facts, unmet, by_waitpoint=bool(asked) or is_shared)
    awaited = [*map(_describe_question, asked), *signals, *_other_executions(facts)]
    if not (asked or signals):
        awaited.append("its timeout" if isinstance(condition, TimeoutOnly) else "an operator")
    sentences = [f"Waiting for {listing(awaited)}."]
    if len(asked) == 1:
        sentences += _progress_of(asked[0], facts.now)
    sentences += _timeouts(facts, suspension, asked, waits if is_shared else None)
    buffered = tuple(count_by_name(facts.mailbox).elements())[:NAMES_SHOWN_MAX]
    if unread := list(map(repr, dict.fromkeys(buffered))):
        sentences.append(f"The run has received {listing(unread)}, which it is not waiting for.")

    advice = f"Send the signal{'s' * (len(signals) > 1)}, or cancel the run."
    if asked:
        verb = "Approve or refuse" if all(question.terms for question in asked) else "Answer"
        advice = (
            f"{verb} {'them' if asked[1:] else 'it'} in the inbox or on the command line, or cancel the run."
        )
    elif not signals or isinstance(condition, OperatorOnly):
        advice = _RESUME_IT
    details: dict[str, Detail] = {
        "suspension_id": suspension.suspension_id,
        "reason_code": suspension.reason_code,
        "waitpoints": suspension.waitpoint_keys,
        "waitpoint_ids": suspension.waitpoint_ids,
        **_missing_details(facts, suspension, asked, unmet),
    }
    if not asked:
        details |= {"kept_signals": buffered, "timeout_behavior": suspension.timeout_behavior}
    if execution.awaited_executions:
        details["executions"] = execution.awaited_executions[:NAMES_SHOWN_MAX]
    names = [current_text(question) or question.name for question in asked]
    names += [name for waitpoint in facts.waitpoints for name in waitpoint.required_signal_names]
    command = resume if advice == _RESUME_IT else ""
    return Reason(WaitingReason.SUSPENDED, " ".join(sentences), advice, details, tuple(names), command)


def _missing_signals(facts: Facts, unmet: tuple[Unmet, ...], *, by_waitpoint: bool) -> list[str]:
    if not by_waitpoint:
        return [_describe_unmet(node) for node in unmet]
    assert facts.suspension is not None
    names = [
        " or ".join(map(repr, waitpoint.required_signal_names))
        for waitpoint in facts.waitpoints
        if waitpoint.question is None and waitpoint.waitpoint_id in facts.suspension.waitpoint_ids
    ]
    names += map(repr, facts.execution.awaited_signals)
    return [f"the signal {name}" if name else "any signal" for name in dict.fromkeys(names)]


def _describe_unmet(node: Unmet) -> str:
    if node.needed == 1:
        return "any signal" if node.signal_name is None else f"the signal {node.signal_name!r}"
    named = "" if node.signal_name is None else f" named {node.signal_name!r}"
    return f"{node.needed - node.received:,} more of {node.needed:,} signals{named}"


def _describe_question(question: Question) -> str:
    awaited = "an answer to" if question.terms is None else "approval of"
    return f"{awaited} {current_text(question) or question.name!r}"


def _progress_of(question: Question, now: int) -> list[str]:
    sentences = []
    if question.terms is not None and question.terms.quorum > 1:
        sentences.append(f"It has {len(question.votes)} of {counted(question.terms.quorum, 'approval')}.")
    if people := questions.people_missing(question, now):
        sentences.append(f"There is no answer yet from {listing(people)}.")
    return sentences


def _timeouts(
    facts: Facts, suspension: Suspension, asked: list[Question], shared: list[Waitpoint] | None
) -> list[str]:
    """Describe when the wait ends by itself.

    Args:
        facts: the execution's facts.
        suspension: its suspension. Beside a question, its timeout may be only a reminder, and is left out.
        asked: the open questions.
        shared: the waitpoints of waits that share the suspension with other waits, if there are any.
    """
    if shared is None and not asked:
        if suspension.timeout_at is None:
            return ["The wait has no timeout."]
        then = _AFTER_TIMEOUT.get(suspension.timeout_behavior, "")
        return [f"The wait {_times_out(facts, suspension.timeout_at)}{then}."]
    own = [question.deadline for question in asked]
    own += [
        use.timeout_at for waitpoint in shared or () if not waitpoint.question and (use := waitpoint.wait)
    ]
    first = min((at for at in own if at is not None), default=None)
    if not asked and suspension.timeout_at is not None and suspension.timeout_at != first:
        return [f"If nothing arrives, the run continues {facts.soon(suspension.timeout_at)}."]
    if first is None:
        return ["The waits have no timeout." if own[1:] else "The wait has no timeout."]
    return [f"The {'first wait' if own[1:] else 'wait'} {_times_out(facts, first)}."]


def _times_out(facts: Facts, at: int) -> str:
    return f"{'times out' if at > facts.now else 'timed out'} {facts.when(at)}"


def _missing_details(
    facts: Facts, suspension: Suspension, asked: list[Question], unmet: tuple[Unmet, ...]
) -> dict[str, Detail]:
    """Return the details ``missing`` and ``timeout_at``. Programs read them, so their wording is fixed."""
    if not asked:
        missing = [f"{node.in_words()} at {', '.join(map(repr, node.waitpoint_keys))}" for node in unmet]
        return {"missing": tuple(missing[:NAMES_SHOWN_MAX]), "timeout_at": suspension.timeout_at}
    missing = []
    for question in asked:
        text = current_text(question)
        subject = f"{question.name!r}{f' ({text})' if text else ''}"
        if question.terms is None:
            missing.append(f"an answer to {subject}")
            continue
        people = ", ".join(questions.people_missing(question, facts.now))
        count = f"{len(question.votes)} of {question.terms.quorum} given"
        missing.append(f"the approval {subject}: {count}{f', no answer from {people}' if people else ''}")
    for waitpoint in facts.waitpoints:
        if waitpoint.question is None:
            missing += [f"the signal {name!r}" for name in waitpoint.required_signal_names]
    if ids := facts.execution.awaited_executions:
        missing.append(f"{_awaited_part(facts)} of {', '.join(ids[:3])}{' and others' if ids[3:] else ''}")
    deadline = min((question.deadline for question in asked if question.deadline is not None), default=None)
    return {"missing": tuple(missing[:NAMES_SHOWN_MAX]), "timeout_at": deadline}


# Other executions


def explain_upstreams(facts: Facts) -> Reason:
    """Explain a member of a flow that waits for earlier members."""
    upstreams, needed = upstream_ids(facts), facts.execution.unresolved_dependencies
    which = f"any {needed:,} of " if needed < len(upstreams) else ""
    named = facts.runs(upstreams) or "its dependencies"
    return Reason(
        WaitingReason.UPSTREAMS_OPEN,
        f"Waiting for {which}{named} to complete. The run is skipped if that becomes impossible.",
        f"Look at {'those runs' if upstreams[1:] else 'that run'}, or cancel the flow.",
        {
            "flow_id": facts.execution.flow_id,
            "needed": needed,
            "open_upstreams": len(upstreams),
            "upstreams": upstreams[:NAMES_SHOWN_MAX],
        },
    )


def explain_other_executions(facts: Facts, blocker: Blocker, details: dict[str, Detail]) -> Reason:
    """Explain an execution that waits for its children, their rollback, or other executions."""
    code, awaited = WaitingReason.CHILDREN_OPEN, _other_executions(facts)
    others, children = facts.execution.awaited_executions, child_ids(facts)
    if others:
        code, details["executions"] = WaitingReason.EXECUTIONS_OPEN, others[:NAMES_SHOWN_MAX]
    if facts.child_groups or facts.compensating_children is not None:
        details["children"] = children
    sentence = f"Waiting for {listing(awaited) or 'its children'}."
    if blocker.until_ms is not None:
        sentence += f" The run continues {facts.soon(blocker.until_ms)} at the latest."
    those = "that run" if len(others) + len(children) == 1 else "those runs"
    advice = f"Look at {those}." if facts.execution.rollback else f"Look at {those}, or cancel this one."
    return Reason(code, sentence, advice, details)


def _other_executions(facts: Facts) -> list[str]:
    phrases, children = [], child_ids(facts)
    if facts.compensating_children is not None:
        phrases.append(
            f"the rollback of {facts.runs(children, len([*facts.compensating_children.numbers()]))}"
        )
    elif total := sum(group.size for group in facts.child_groups):
        left = total - sum(group.ended_count for group in facts.child_groups)
        if total == 1 and children:
            phrases.append(f"the child {facts.run(children[0])}")
        else:
            first = f", such as {facts.run(children[0])}" if children else ""
            phrases.append(f"{left:,} of {total:,} children{first}")
    if others := facts.execution.awaited_executions:
        phrases.append(f"{_awaited_part(facts)} of {facts.runs(others)}")
    return phrases


def _awaited_part(facts: Facts) -> str:
    return "a reply or a note" if facts.execution.awaited_values else "the end"


def upstream_ids(facts: Facts) -> tuple[str, ...]:
    """Return the ids of the flow members that the execution still waits for."""
    return tuple(dict.fromkeys(edge.upstream_execution_id for edge in facts.open_edges))


def child_ids(facts: Facts) -> tuple[str, ...]:
    """Return the ids of the first children whose end or whose rollback the execution waits for."""
    parent = facts.execution
    if facts.compensating_children is not None:
        numbers = facts.compensating_children.numbers()
        ids = (child_id(parent.execution_id, parent.created_at, number) for number in numbers)
    else:
        ids = (
            group.child_id(position)
            for group in facts.child_groups
            for position in range(group.submitted)
            if not group.has_ended(position)
        )
    return tuple(islice(ids, NAMES_SHOWN_MAX))
