"""The words of a row: what kind of call it is, its name, and its outcome or what it waits for."""

from contextlib import suppress

import msgspec

from flowfabric.contracts.states import WaitpointState
from flowfabric.contracts.steps import RunningStep
from flowfabric.core.call_secrets import masked_text
from flowfabric.core.conditions import OPERATOR_ONLY_NAME, TIMEOUT_ONLY_NAME
from flowfabric.core.explain.endings import reason_words
from flowfabric.core.explain.facts import listing
from flowfabric.core.instants import relative_words
from flowfabric.core.journal.roles import Role, role_of, step_title
from flowfabric.core.payloads.coded_payloads import describe
from flowfabric.core.question_texts import current_text
from flowfabric.core.records import ChildGroup, Execution, FailedSpan, JournalRecord, Waitpoint, child_number
from flowfabric.core.state import is_paused
from flowfabric.server.ui.formats import amounts, look
from flowfabric.server.ui.held_back import shown_state
from flowfabric.server.ui.timeline.calls import ROLLBACK, Item, Node
from flowfabric.server.ui.timeline.entries import value_of
from flowfabric.server.ui.timeline.spans import FAILED_OUTCOMES, Activity, is_awaited, item_spans
from flowfabric.server.ui.timeline.waits import CAUSES, Wait, read_wait
lazy from flowfabric.server.ui.timeline.story import Story


class Caption(msgspec.Struct, kw_only=True):
    """A row's text. ``step`` and ``detail`` have these names because such fields are masked for readers."""

    prefix: str = ""
    """The kind of call, unless it is a step."""
    step: str = ""
    """The name that the user has chosen."""
    count: int = 0
    detail: str = ""
    tone: str = ""
    until: int | None = None
    """The time of the timeout or of the wake-up, for a wait that is open."""


def caption_of(story: Story, node: Node) -> Caption:
    """Return the caption of a call, a branch or a fold, with a mark if it contains drift."""
    caption = _plain_caption(story, node)
    if story.drifted and (count := sum(item.key in story.drifted for item in node.items)):
        caption.detail = _joined("drift" if count == 1 else f"drift in {count:,} calls", caption.detail)
        caption.tone = "bad"
    return caption


def _plain_caption(story: Story, node: Node) -> Caption:
    if node.members:
        return _fold(story, node)
    segment = node.path[-1]
    if segment == ROLLBACK:
        rollback = story.execution.rollback
        if rollback and story.execution.has_fixed_result:
            return Caption(
                prefix="Clean-up", detail=f"{rollback.done} of {story.execution.on_end_count} done"
            )
        done = f"{rollback.done} of {story.execution.compensations} undone" if rollback else ""
        return Caption(prefix="Rollback", detail=done)
    if segment.is_branch:
        name = group_name(segment.name) or segment.name
        return Caption(prefix=f"Branch {segment.number + 1} of", step=name)
    name, own = step_title(segment.name), node.own
    if (wait := read_wait(story, node)) is not None:
        return _wait(story, wait, name)
    for item in reversed(own):
        if (group := story.groups.get(item.key)) is not None:
            return _children(story, group, name)
        if isinstance(entry := item.source, JournalRecord) and item.attachment is None:
            if role_of(entry) is Role.SLEEP:
                return _sleep(story, item, entry, name)
            if role_of(entry) is Role.REPLY:
                method, _, request = name.partition(" ")
                return Caption(
                    prefix="Reply to" if method == "reply" else "Declined", step=request.rpartition(" ")[0]
                )
    return _step(story, node, name)


def group_name(branch_name: str) -> str:
    """Return the name of the ``gather``, ``race`` or ``map`` that a branch belongs to, or an empty string."""
    return branch_name.rpartition("[")[0] if branch_name.endswith("]") else ""


def child_caption(story: Story, child: Execution) -> Caption:
    """Return the caption of one child."""
    style, spent = look(shown_state(child)), amounts(story.spent.get(child.execution_id, {}))
    has_failed = child.outcome in FAILED_OUTCOMES
    state = f"{style.word}: {reason_words(child.failure_reason)}" if has_failed else style.word
    details = ("" if state == "completed" else state, spent)
    return Caption(prefix="Child", step=child.execution_kind, detail=_joined(*details), tone=style.tone)


def _fold(story: Story, node: Node) -> Caption:
    if not node.fold_name:
        caption = Caption(prefix="Other calls")
    elif node.path[-1].is_branch:
        caption = Caption(prefix="Branches of", step=group_name(node.fold_name) or node.fold_name)
    else:
        first = caption_of(story, node.members[0])
        prefix = first.prefix if first.prefix in ("Child", "Children", "Signal", "Sleep") else ""
        name = step_title(node.fold_name)
        name = name.partition(" ")[2] if prefix.startswith("Child") else name
        caption = Caption(prefix=prefix, step="" if (prefix, name) == ("Sleep", "sleep") else name)
    tries = sum(item.failed_tries for item in node.items)
    failures = sum(item.attachment is Role.FAILURE for item in node.items)
    caption.count, caption.tone = len(node.members), "bad" if failures else ""
    caption.detail = _joined(
        failures and f"{failures:,} failed", tries and f"{tries:,} failed {_tries(tries)}"
    )
    return caption


def _step(story: Story, node: Node, name: str) -> Caption:
    own, spent = node.own, cost_of(story, node)
    spans = [span for item in own if item.source is not None for span in item_spans(story, item)]
    tries = sum(item.failed_tries or isinstance(item.source, FailedSpan) for item in own)
    tries += sum(
        item.attachment is Role.FAILURE and getattr(item.source, "started_at", None) is not None
        for item in own
    )
    caption = Caption(step=name)
    if any(isinstance(item.source, RunningStep) for item in own):
        caption.detail, caption.tone = f"running, try {tries + 1}" if tries else "running", "run"
    elif any(item.attachment is None and isinstance(item.source, JournalRecord) for item in own):
        caption.detail = f"completed on try {tries + 1}" if tries else ""
    elif any(span.activity is Activity.AWAITED for span in spans):
        caption.until = max(getattr(item.source, "wake_at", None) or 0 for item in own)
        when = "once unpaused" if is_paused(story.execution) else relative_words(caption.until, story.now)
        caption.detail, caption.tone = f"try {tries + 1} starts {when}", "ask"
    elif spans:
        error = next(filter(None, (error_of(story, item) for item in reversed(own))), "")
        failed = f"failed {tries} times" if tries > 1 else "failed"
        caption.detail, caption.tone = _joined(failed, error), "bad"
    caption.detail = _joined(caption.detail, amounts(spent))
    return caption


def cost_of(story: Story, node: Node) -> dict[str, int]:
    """Return what a step has spent itself."""
    return next((story.step_costs.get(f"{item.call[0]}[{item.call[1]}]", {}) for item in node.own), {})


def _sleep(story: Story, item: Item, entry: JournalRecord, name: str) -> Caption:
    [span] = item_spans(story, item)
    caption, wake_at = Caption(prefix="Sleep", step="" if name == "sleep" else name), entry.wake_at or 0
    if span.activity is Activity.AWAITED:
        caption.prefix, caption.until = "Sleeping", wake_at
        caption.detail = f"ends {relative_words(wake_at, story.now)}"
    elif span.end < wake_at:
        caption.detail = "cancelled"
    return caption


def _wait(story: Story, wait: Wait, name: str) -> Caption:
    """Return a wait's outcome, followed by what became of the answers that did not decide it."""
    counted = [answer for answer in wait.answers if not answer.cause]
    approvers = [answer.by for answer in counted if answer.approved]
    progress = f"{len(approvers)} of {wait.quorum} approvals, from {listing(approvers)}"
    if isinstance(wait.end, Waitpoint):
        caption = _unanswered(story, wait, wait.end, name)
    else:
        is_decision = bool(counted) and counted[-1].approved is not None and not wait.end.timed_out
        kind = "Approval" if is_decision or wait.quorum else "Signal" if wait.text is None else "Question"
        caption = Caption(prefix=kind, step=wait.text or name)
        senders = list(dict.fromkeys(answer.by for answer in counted if answer.by))
        if wait.end.timed_out:
            caption.detail = "timed out"
        elif is_decision:
            verb, people = ("approved", senders) if counted[-1].approved else ("refused", senders[-1:])
            caption.detail = f"{verb} by {listing(people)}" if people else verb
            approvers = [] if counted[-1].approved else approvers
        elif senders:
            caption.detail = f"from {listing(senders)}"
        elif not wait.answers:
            caption.detail = "resumed by an operator"
        if wait.is_withdrawn and not wait.end.timed_out:
            caption.detail = _joined(caption.detail, "no longer counts: the question has changed")
    dropped = list(
        dict.fromkeys(
            f"{answer.by or 'a signal'} ({CAUSES[answer.cause][0]})"
            for answer in wait.answers
            if answer.cause
        )
    )
    remarks = _joined(
        progress if approvers and wait.quorum else "",
        wait.edited_by and f"edited by {wait.edited_by}",
        f"not counted: {listing(dropped)}" if dropped else "",
    )
    parts = (remarks, caption.detail) if caption.tone == "ask" else (caption.detail, remarks)
    caption.detail = _joined(*parts)
    return caption


def _unanswered(story: Story, wait: Wait, waitpoint: Waitpoint, call_name: str) -> Caption:
    question, names = waitpoint.question, waitpoint.required_signal_names
    if not names and waitpoint.state != WaitpointState.ACTIVE:
        # A waitpoint has its signals' names only during a suspension.
        names = (call_name,)
    kind, awaited, name = "Signal", "the signal", " or ".join(names)
    if question is not None:
        text = masked_text(current_text(question), story.secret_names)
        is_approval, name = question.terms is not None, text or question.name
        kind, awaited = ("Approval", "approval of") if is_approval else ("Question", "an answer to")
    elif names in ((), (OPERATOR_ONLY_NAME,), (TIMEOUT_ONLY_NAME,)):
        awaited = {OPERATOR_ONLY_NAME: "an operator", TIMEOUT_ONLY_NAME: "its timeout"}.get(
            name, "any signal"
        )
        kind, name = "Wait", ""
    if not is_awaited(story, waitpoint):
        ending = f"ended without {'a decision' if wait.answers and wait.quorum else 'an answer'}"
        detail = "withdrawn: the question has changed" if wait.is_withdrawn else ending
        return Caption(prefix=kind, step=name, detail=detail)
    until = waitpoint.wait.timeout_at if waitpoint.wait else waitpoint.expires_at
    until = question.deadline if question is not None and question.terms is not None else until
    return Caption(
        prefix=f"Waiting for {awaited}", step=name, detail=_timeout(story, until), tone="ask", until=until
    )


def _children(story: Story, group: ChildGroup, name: str) -> Caption:
    kind = name.partition(" ")[2]
    if group.size > 1:
        states = [f"{group.ended_count:,} ended"] if group.ended_count < group.size else []
        caption = Caption(prefix="Children", step=kind, count=group.size, detail=_joined(*states))
        if group.has_failures:
            count = sum(0 <= child_number(one) - group.first < group.size for one in story.failed_children)
            failed = f"{count} failed" if count else "not all completed"
            caption.detail, caption.tone = _joined(caption.detail, failed), "bad"
    elif (child := story.children.get(group.child_id(0))) is not None:
        caption = child_caption(story, child)
    else:
        caption = Caption(prefix="Child", step=kind, detail="deleted")
    if group.first in story.execution.awaited_groups and group.execution_id == story.execution.identity:
        caption.until = _deadline_for(story, group)
        caption.prefix = "Waiting for the children" if group.size > 1 else "Waiting for the child"
        caption.detail = _joined(caption.detail, _timeout(story, caption.until))
    return caption


def _deadline_for(story: Story, group: ChildGroup) -> int | None:
    """Return the time at which ``child.result(timeout=...)`` stops waiting for a child, if it does."""
    name = f"result of child {group.first}"
    for item in reversed(story.items):
        if item.path[-1].name == name:
            is_deadline = item.attachment is Role.DEADLINE and isinstance(item.source, JournalRecord)
            return getattr(item.source, "wake_at", None) if is_deadline else None
    return None


def _timeout(story: Story, at: int | None) -> str:
    if at is None:
        return "no timeout"
    return f"{'times' if at > story.now else 'timed'} out {relative_words(at, story.now)}"


def _tries(count: int) -> str:
    return "try" if count == 1 else "tries"


def _joined(*texts: str | int) -> str:
    return " · ".join(str(text) for text in texts if text)


# Stored values


def error_of(story: Story, item: Item) -> str:
    """Return the error of a failed try, or an empty string for any other item."""
    source = item.source
    if isinstance(source, FailedSpan):
        return next(attempt.failure_reason for attempt in story.attempts if attempt.failed_span is source)
    if not isinstance(source, JournalRecord):
        return ""
    if source.failed_try is not None:
        return source.failed_try.error
    if role_of(source) is not Role.FAILURE:
        return ""
    data = value_of(source)
    with suppress(msgspec.DecodeError, IndexError):
        stored = msgspec.json.decode(data, type=_StoredError)
        return f"{stored.classes[0][1]}: {stored.text}".removesuffix(": ")
    return describe(data) or ""


class _StoredError(msgspec.Struct):
    classes: list[tuple[str, str]]
    text: str
