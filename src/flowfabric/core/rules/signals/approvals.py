"""Approvals: waitpoints that count one vote per person until a decision is reached.

Invariants:

- A vote is a signal, and is validated here regardless of which command delivers it.
- Only the deciding vote wakes the handler. Its commit closes the waitpoint and journals all counted votes,
  whether the execution is suspended, is running, or has lost its worker.
- The terms are fixed by the first request, so a later deployment cannot change an open approval.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.questions import ApprovalRequested, RequestApprovalArgs
from flowfabric.contracts.signals import LINK_SOURCE, SignalEffect
from flowfabric.contracts.states import WaitpointState
from flowfabric.core.journal.roles import Role
from flowfabric.core.payloads.payload_marks import without_marks
from flowfabric.core.questions import (
    is_approval,
    is_decided,
    is_overdue,
    is_same_json,
    may_answer,
    people_missing,
    refusal_schema,
    without_votes,
)
from flowfabric.core.records import (
    Dedup,
    Execution,
    Key,
    Question,
    Signal,
    Vote,
    Waitpoint,
    key_for,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.journal import journal_once, resume_signal
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.transitions import close_waitpoints
from flowfabric.core.rules.suspensions.payloads import put_aside, sender_dedup_scope
from flowfabric.core.rules.suspensions.resume import OUTCOMES, RESUMED, resume
from flowfabric.core.rules.suspensions.waitpoints import (
    find_waitpoint,
    keyring_key,
    open_waitpoint,
    reopen_waitpoint,
    valid_token,
)
from flowfabric.util.json_text import exact_text, parse_exact
lazy from flowfabric.core.call_secrets import secret_names
lazy from flowfabric.core.payloads.payload_schemas import misspelt_field, payload_misfit
lazy from flowfabric.core.work import Work


def _request_keys(args: RequestApprovalArgs) -> tuple[Key, ...]:
    return *keyring_key(args), key_for(Waitpoint, f"{args.execution_id}/{args.waitpoint_id}")


@rule(RequestApprovalArgs, reads=_request_keys)
def request_approval(work: Work, args: RequestApprovalArgs) -> ApprovalRequested:
    """Open an approval unless it is already open or finished, and return the people who have not answered.

    Raises:
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``fenced``.
        WaitpointAlreadyExists, LimitExceeded, HmacSecretNotInitialized, InvalidSecret: see
            ``open_waitpoint``.
    """
    execution = work.execution(args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    waitpoint = find_waitpoint(work, args.execution_id, args.waitpoint_id)
    if waitpoint is None or not is_approval(waitpoint):
        waitpoint = _new_approval(work, execution, args)
        execution = work.edit(execution)
        open_waitpoint(work, execution, waitpoint)
        if args.arguments and (names := secret_names(args.payload_schema)):
            execution.secret_arguments = tuple(sorted(names.union(execution.secret_arguments)))
    elif waitpoint.state == WaitpointState.CLOSED:
        waitpoint = _reopen(work, execution, waitpoint, args)
    question = waitpoint.question
    assert question is not None
    assert question.terms is not None
    is_over = waitpoint.state == WaitpointState.CLOSED or is_overdue(question, work.now)
    return ApprovalRequested(
        terms=question.terms,
        question=question.text,
        asked_at=question.asked_at,
        now_ms=work.now,
        missing=() if is_over else people_missing(question, work.now),
        waitpoint_token=valid_token(work, execution, waitpoint),
        edited=question.edited,
    )


def _new_approval(work: Work, execution: Execution, args: RequestApprovalArgs) -> Waitpoint:
    timeout_ms = args.terms.timeout_ms
    replaced = work.read_all(Waitpoint, [f"{args.execution_id}/{earlier}" for earlier in args.replaces])
    revoked = (person for one in replaced if one and one.question for person in one.question.revoked)
    return Waitpoint(
        last_round=execution.restart_count,
        execution_id=args.execution_id,
        waitpoint_id=args.waitpoint_id,
        waitpoint_key=args.name,
        attempt_index=args.attempt_index,
        state=WaitpointState.PENDING,
        token_kid="",
        token_digest="",
        created_at=work.now,
        payload_schema=args.payload_schema,
        required_signal_names=(args.name,),
        groups=args.groups,
        question=Question(
            namespace=execution.namespace,
            name=args.name,
            text=args.question,
            asked_at=work.now,
            deadline=None if timeout_ms is None else min(work.now + timeout_ms, SAFE_INTEGER_MAX),
            terms=args.terms,
            revoked=tuple(dict.fromkeys(revoked)),
            proposed=args.arguments,
            editable=args.editable,
            place=(args.journal_name, args.journal_ordinal),
        ),
    )


def _reopen(work: Work, execution: Execution, waitpoint: Waitpoint, args: RequestApprovalArgs) -> Waitpoint:
    """Reopen an approval that was closed without a decision, or whose votes the handler cannot decode."""
    question, journal_key = waitpoint.question, (args.journal_name, args.journal_ordinal)
    assert question is not None
    if waitpoint.close_reason in OUTCOMES and question.place == journal_key:
        return waitpoint
    reasons = {answer.sequence: answer.reason for answer in args.unreadable}
    for signal in _answers(work, waitpoint):
        if signal.sequence in reasons:
            put_aside(work, execution, signal, reasons[signal.sequence])
    execution = work.edit(execution)
    waitpoint = reopen_waitpoint(work, execution, waitpoint)
    waitpoint.required_signal_names = (args.name,)
    invalid = {vote.by: reasons[vote.sequence] for vote in question.votes if vote.sequence in reasons}
    question = without_votes(question, "invalid", invalid)
    edited = "" if reasons and not question.votes else question.edited
    waitpoint.question = replace(question, place=journal_key, edited=edited)
    if is_decided(waitpoint.question):
        record_decision(work, execution, waitpoint)
    return waitpoint


def require_valid_answer(work: Work, waitpoint: Waitpoint, person: str, name: str) -> None:
    """Raise if an answer is too late, comes from a person who may not answer, or has the wrong name."""
    question = waitpoint.question
    assert question is not None
    if is_overdue(question, work.now):
        raise errors.WaitpointClosed(waitpoint_id=waitpoint.waitpoint_id)
    if not may_answer(question, person, work.now):
        raise errors.Unauthorized(
            f"{person!r} is not allowed to answer {question.name!r}. Answer as one of its approvers."
        )
    if name != question.name:
        raise errors.InvalidInput(field="signal_name", value=repr(name), rule=f"must be {question.name!r}")


class _Verdict(msgspec.Struct):
    approved: bool


def is_approving(payload: bytes | None) -> bool:
    """Return whether a vote's payload approves or refuses. Raise ``InvalidInput`` if it does neither."""
    try:
        return msgspec.json.decode(payload or b"", type=_Verdict).approved
    except msgspec.DecodeError, ValueError, RecursionError:
        raise errors.InvalidInput(
            field="payload", rule="$.approved: expected true or false", rule_is="problem"
        ) from None


def require_valid_vote(schema: str, payload: bytes | None, encoding: str | None) -> None:
    """Raise ``InvalidInput`` if a vote does not match its approval's schema.

    A refusal may omit or misspell fields, so that no detail keeps it from stopping the approval.
    """
    if not schema:
        return
    if (problem := payload_misfit(schema, payload, encoding) or misspelt_field(schema, payload)) is None:
        return
    with suppress(errors.InvalidInput):
        if not is_approving(payload):
            problem = payload_misfit(refusal_schema(schema), payload, encoding)
    if problem is not None:
        raise errors.InvalidInput(field="payload", rule=problem, rule_is="problem")


def count_vote(
    work: Work, waitpoint: Waitpoint, person: str, sequence: int, payload: bytes | None
) -> SignalEffect:
    """Count a person's vote, replacing their earlier vote. ``waitpoint`` must be an editable copy."""
    approved = is_approving(payload)
    assert waitpoint.question is not None
    if approved and waitpoint.question.arguments:
        question = _with_arguments(waitpoint.question, person, payload or b"", waitpoint.payload_schema)
        if not question.votes:
            _free_links(work, waitpoint)
        waitpoint.question = question
    question = without_votes(waitpoint.question, "replaced", {person: ""})
    waitpoint.question = replace(question, votes=(*question.votes, Vote(person, approved, sequence)))
    if is_decided(waitpoint.question):
        return SignalEffect.RESUME_CONDITION_SATISFIED
    return SignalEffect.APPENDED_TO_WAITPOINT


def personal_key(person: str) -> str:
    """Return the idempotency key that limits a person's link to one answer."""
    return f"person:{person}"


def _free_links(work: Work, waitpoint: Waitpoint) -> None:
    """Let the people whose votes become void answer through their links again.

    A key that a sender has chosen stays: repeating that request must not undo the edit.
    """
    answers, scope = _answers(work, waitpoint), sender_dedup_scope(waitpoint.identity)
    keys = {personal_key(signal.source_identity) for signal in answers}
    keys |= {one.idempotency_key for one in answers if one.idempotency_key and one.source_type == LINK_SOURCE}
    for used in work.read_all(Dedup, [f"{scope}/{key}" for key in sorted(keys)]):
        if used is not None:
            work.remove(used)


def _with_arguments(question: Question, person: str, payload: bytes, schema: str) -> Question:
    """Compare an approval with the current arguments of its call, and return the question after any edit."""
    try:
        arguments = parse_exact(without_marks(payload, "json")).get("arguments")
        given = None if arguments is None else exact_text(arguments)
        is_same = given is not None and is_same_json(given, question.arguments)
    except ValueError, RecursionError:
        raise errors.InvalidInput(
            field="payload", rule="$.arguments: expected an object", rule_is="problem"
        ) from None
    if given is None and question.edited:
        rule = "$.arguments: required, because the arguments have been edited; read the current ones first"
        raise errors.InvalidInput(field="payload", rule=rule, rule_is="problem")
    if given is None or is_same:
        return question
    if not question.editable:
        rule = "$.arguments: these arguments cannot be edited; approve them as they are, or refuse"
        raise errors.InvalidInput(field="payload", rule=rule, rule_is="problem")
    if omitted := _omitted_arguments(question.arguments, arguments, schema):
        rule = f"$.arguments: an edit must list all arguments, and lacks {', '.join(omitted)}"
        raise errors.InvalidInput(field="payload", rule=rule, rule_is="problem")
    question = without_votes(question, "edit", {vote.by: "" for vote in question.votes})
    return replace(question, edited=given, edited_by=person)


def _omitted_arguments(current: str, edit: object, schema: str) -> list[str]:
    """Return the current arguments that an edit lacks, and that would silently become their defaults.

    An argument that the schema does not name, as for ``**kwargs``, has no default and may be removed.
    """
    try:
        arguments = parse_exact(current)
        names = list(arguments.keys())
    except ValueError, AttributeError, RecursionError:
        return []
    nested: list[str] = []
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        root = parse_exact(schema)
        own = root["properties"]["arguments"]
        names = [name for name in names if name in own["properties"]]
        nested = list(_reset_fields(arguments, edit, own, root.get("$defs", {}), ""))
    return [name for name in names if not isinstance(edit, dict) or name not in edit] or nested


def _reset_fields(current: Any, edit: Any, schema: Any, definitions: Any, path: str) -> Iterator[str]:
    """Yield the paths of the fields that an edit omits although their values are not the schema's defaults.

    A union of several types is not examined, because the edit may have chosen another one.
    """
    if not isinstance(schema, dict):
        return
    options = [option for option in schema.get("anyOf", ()) if option != {"type": "null"}]
    if "$ref" in schema:
        options = [definitions.get(schema["$ref"].rpartition("/")[2])]
    if len(options) == 1:
        yield from _reset_fields(current, edit, options[0], definitions, path)
    elif isinstance(current, list) and isinstance(edit, list):
        for index, (old, new) in enumerate(zip(current, edit, strict=False)):
            yield from _reset_fields(old, new, schema.get("items"), definitions, f"{path}{index}.")
    elif isinstance(current, dict) and isinstance(edit, dict):
        for name, value in current.items():
            field = schema.get("properties", {}).get(name, schema.get("additionalProperties"))
            if name in edit:
                yield from _reset_fields(value, edit[name], field, definitions, f"{path}{name}.")
            elif name in schema.get("properties", {}) and field.get("default", value) != value:
                yield path + name


def record_decision(work: Work, execution: Execution, waitpoint: Waitpoint) -> None:
    """Journal the votes, close the approval and wake the handler. Both records must be editable copies."""
    assert waitpoint.question is not None
    answers = [resume_signal(signal) for signal in _answers(work, waitpoint)]
    schema, last = waitpoint.payload_schema, answers[-1]
    # A refusal that omits required fields must not look to the worker as if its type had changed.
    is_checked = bool(schema) and payload_misfit(schema, last.payload, last.payload_encoding) is None
    journal_once(
        work,
        execution,
        waitpoint.question.place,
        answers,
        Role.WAIT,
        is_checked=is_checked,
        started_at=waitpoint.question.asked_at,
    )
    if waitpoint.state == WaitpointState.ACTIVE:
        resume(work, execution, RESUMED, cause="signal", closer_signal_id=answers[-1].signal_id)
    close_waitpoints(work, execution, (waitpoint.waitpoint_id,), RESUMED)


def _answers(work: Work, waitpoint: Waitpoint) -> list[Signal]:
    assert waitpoint.question is not None
    identities = [f"{waitpoint.execution_id}/{vote.sequence}" for vote in waitpoint.question.votes]
    return [signal for signal in work.read_all(Signal, identities) if signal is not None]
