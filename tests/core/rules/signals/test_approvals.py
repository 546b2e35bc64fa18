"""Approvals count one vote per person, for the arguments that the person has seen."""

import json

import pytest
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.questions import (
    AnswerQuestionArgs,
    ApprovalTerms,
    RequestApprovalArgs,
    RevokeAnswerArgs,
)
from flowfabric.contracts.signals import LINK_SOURCE, DeliverApprovalSignalArgs, SignalDuplicate, SignalEffect
from flowfabric.contracts.suspensions import UnreadableSignal
from flowfabric.core.records import Waitpoint
from flowfabric.core.tokens import personal_token
from tests.core import requests
from tests.core.harness import LANE, new_id
from tests.core.waits import seed, signal_args

COUNTED, DECIDED = SignalEffect.APPENDED_TO_WAITPOINT, SignalEffect.RESUME_CONDITION_SATISFIED
TWO_OF_THREE = ApprovalTerms(of=("ada", "bob", "cy"), quorum=2, timeout_ms=1_000)
EDITABLE = {"arguments": '{"amount": 9}', "editable": True}


class Approval:
    """An approval that a running handler has requested."""

    def __init__(self, book, terms=TWO_OF_THREE, **fields):
        seed(book)
        self.book = book
        self.execution_id, fence = book.start()
        self.request = RequestApprovalArgs(
            execution_id=self.execution_id,
            fence=fence,
            attempt_index=0,
            waitpoint_id=new_id(),
            name="refund",
            journal_name="refund",
            terms=terms,
            **fields,
        )
        self.token = self.ask().waitpoint_token.value

    def ask(self, **changes):
        return self.book.run(replace(self.request, **changes))

    def send(self, token, person, answer, name="refund", **fields):
        fields |= {
            "source_identity": person,
            "payload": json.dumps(answer).encode(),
            "payload_encoding": "json",
        }
        outcome = self.book.run(
            signal_args(self.execution_id, self.request.waitpoint_id, token, name, **fields)
        )
        return getattr(outcome, "effect", type(outcome))

    def vote(self, person, **answer):
        return self.send(personal_token(self.token, person), person, {"approved": True, **answer})


def test_a_decided_approval_stays_closed_when_it_is_requested_again(book):
    approval = Approval(book)
    assert [approval.vote("ada"), approval.vote("bob")] == [COUNTED, DECIDED]
    with book.unchanged():
        assert approval.ask().missing == ()
    with book.refuses(errors.WaitpointClosed):
        approval.vote("cy", approved=False)


def test_a_revoked_lease_requests_no_approval(book):
    approval = Approval(book)
    book.run(requests.revoke(approval.execution_id))
    with book.refuses(errors.LeaseRevoked):
        approval.ask(waitpoint_id=new_id())


def test_votes_count_until_the_instant_of_the_deadline(book):
    approval = Approval(book)
    book.advance(999)
    assert approval.vote("ada") is COUNTED
    book.advance(1)
    with book.refuses(errors.WaitpointClosed):
        approval.vote("bob")
    assert approval.ask().missing == ()


def test_a_named_approver_needs_a_personal_token_which_answers_once(book):
    approval = Approval(book)
    with book.refuses(errors.Unauthorized):
        approval.send(approval.token, "ada", {"approved": True})
    assert [approval.vote("ada"), approval.vote("ada")] == [COUNTED, SignalDuplicate]
    with book.refuses(errors.IdempotencyConflict):
        approval.vote("ada", approved=False)


def test_a_vote_needs_the_name_of_the_approval_and_a_verdict(book):
    approval = Approval(book, ApprovalTerms())
    with book.refuses(errors.InvalidInput):
        approval.send(approval.token, "ada", {"approved": True}, name="other")
    with book.refuses(errors.InvalidInput):
        approval.vote("ada", approved="yes")


def test_a_revoked_person_stays_revoked_when_the_call_asks_again(book):
    approval = Approval(book)
    book.run(RevokeAnswerArgs(execution_id=approval.execution_id, name="refund", person="bob"))
    again = approval.ask(waitpoint_id=new_id(), replaces=(new_id(), approval.request.waitpoint_id))
    assert again.missing == ("ada", "cy")


def test_only_a_refusal_may_omit_a_required_field(book):
    fields = {"approved": {"type": "boolean"}, "ticket": {"type": "integer"}}
    approval = Approval(
        book, payload_schema=json.dumps({"type": "object", "properties": fields, "required": list(fields)})
    )
    with book.refuses(errors.InvalidInput):
        approval.vote("ada")
    with book.refuses(errors.InvalidInput):
        approval.vote("ada", approved=False, ticket="none")
    assert approval.vote("ada", approved=False) is DECIDED


@pytest.mark.parametrize(
    ("unreadable", "missing", "edited"),
    [([2], ("bob", "cy"), True), ([1, 2], ("ada", "bob", "cy"), False), ([], (), True)],
)
def test_a_reopened_approval_keeps_the_readable_votes_and_their_edit(book, unreadable, missing, edited):
    approval = Approval(book, **EDITABLE)
    for person in ("ada", "bob"):
        approval.vote(person, arguments={"amount": 5})
    signals = tuple(UnreadableSignal(sequence=sequence, reason="another type") for sequence in unreadable)
    again = approval.ask(journal_ordinal=1, unreadable=signals)
    assert (again.missing, bool(again.edited)) == (missing, edited)
    if missing:
        assert approval.vote("bob", arguments={"amount": 5}) is (DECIDED if edited else COUNTED)


def test_after_an_edit_the_earlier_approvers_must_approve_the_new_arguments(book):
    approval = Approval(book, **EDITABLE)
    approval.vote("ada")
    assert approval.vote("bob", arguments={"amount": 5}) is COUNTED
    with book.refuses(errors.InvalidInput):
        approval.vote("ada")
    assert approval.vote("ada", arguments={"amount": 5}) is DECIDED
    assert approval.vote("bob", arguments={"amount": 5}) is SignalDuplicate


@pytest.mark.parametrize(("source", "effect"), [("cli", SignalDuplicate), (LINK_SOURCE, COUNTED)])
def test_an_edit_frees_the_key_of_a_link_but_not_a_key_that_the_sender_chose(book, source, effect):
    approval = Approval(book, ApprovalTerms(quorum=2), **EDITABLE)
    first = approval.token, "ada", {"approved": True, "arguments": {"amount": 9}}
    approval.send(*first, source_type=source, idempotency_key="once")
    approval.vote("bob", arguments={"amount": 5})
    assert approval.send(*first, source_type=source, idempotency_key="once") is effect


def test_fixed_arguments_can_be_repeated_or_refused_but_not_edited(book):
    approval = Approval(book, arguments='{"amount": 9}')
    with book.refuses(errors.InvalidInput):
        approval.vote("ada", arguments={"amount": 5})
    assert approval.vote("ada", arguments={"amount": 9}) is COUNTED
    assert approval.vote("bob", approved=False, arguments={"amount": 5}) is DECIDED


def test_an_edit_may_not_omit_a_value_that_would_become_its_default(book):
    items = {"anyOf": [{"type": "array", "items": {"$ref": "#/$defs/Item"}}, {"type": "null"}]}
    schema = {
        "properties": {"approved": {}, "arguments": {"properties": {"items": items}}},
        "$defs": {"Item": {"properties": {"count": {"default": 1}, "gift": {"default": False}}}},
    }
    arguments = {"items": [{"count": 3, "gift": False, "note": "fragile"}], "extra": 1}
    approval = Approval(
        book, arguments=json.dumps(arguments), editable=True, payload_schema=json.dumps(schema)
    )
    for edit, omitted in (({"extra": 1}, "items"), ({"items": [{}]}, "items.0.count")):
        with book.refuses(errors.InvalidInput) as refusals:
            approval.vote("ada", arguments=edit)
        assert refusals[0].details["rule"].endswith(f"lacks {omitted}")
    assert approval.vote("ada", arguments={"items": [{"count": 2}]}) is COUNTED


@pytest.mark.parametrize(
    ("old", "new"), [([1], None), (None, [1]), ({"a": 1}, None), (None, {"a": 1}), ([1], [2])]
)
def test_an_edit_may_set_or_clear_a_list_or_an_object(book, old, new):
    schema = {"properties": {"approved": {}, "arguments": {"properties": {"to": {}}}}}
    schema["properties"]["arguments"]["properties"]["mail"] = {"properties": {"copies": {"default": 1}}}
    arguments = {"to": old, "mail": {"copies": 2}}
    approval = Approval(
        book, arguments=json.dumps(arguments), editable=True, payload_schema=json.dumps(schema)
    )
    for incomplete in ({"to": new, "mail": {}}, ["to", "mail"]):
        with book.refuses(errors.InvalidInput):
            approval.vote("ada", arguments=incomplete)
    assert approval.vote("ada", arguments={**arguments, "to": new}) is COUNTED


def test_a_replay_with_the_journal_reopens_an_undecided_approval_with_its_votes(book):
    approval = Approval(book)
    approval.vote("ada")
    book.run(requests.fail(approval.execution_id, approval.request.fence))
    book.run(requests.replay(approval.execution_id, keep_journal=True))
    again = approval.ask(fence=book.claim(approval.execution_id), attempt_index=1)
    assert again.missing == ("bob", "cy")


def test_a_vote_through_an_operator_needs_a_payload_and_keeps_its_signal_id(book):
    approval = Approval(book)
    vote = DeliverApprovalSignalArgs(
        execution_id=approval.execution_id,
        lane_id=LANE,
        waitpoint_id=approval.request.waitpoint_id,
        signal_id=new_id(),
        signal_name="refund",
        idempotency_suffix="1",
        source_identity="ada",
    )
    with book.refuses(errors.InvalidInput):
        book.run(vote)
    assert book.run(replace(vote, payload=b'{"approved": true}')).signal_id == vote.signal_id


def test_a_vote_that_stops_counting_is_kept_with_the_cause(book):
    approval = Approval(book, ApprovalTerms(of=("ada", "bob", "cy"), quorum=2), **EDITABLE)
    ids = {"execution_id": approval.execution_id, "name": "refund"}

    def answer(person, amount):
        payload = json.dumps({"approved": True, "arguments": {"amount": amount}}).encode()
        book.run(AnswerQuestionArgs(**ids, by=person, payload=payload))

    for person, amount in (("ada", 9), ("ada", 9), ("bob", 5)):
        answer(person, amount)
    book.run(RevokeAnswerArgs(**ids, person="bob"))
    answer("ada", 7)
    answer("cy", 7)
    approval.ask(journal_ordinal=1, unreadable=(UnreadableSignal(sequence=5, reason="too little"),))
    question = book.get(Waitpoint, f"{approval.execution_id}/{approval.request.waitpoint_id}").question
    assert [(one.vote.by, one.vote.sequence, one.cause, one.reason) for one in question.discarded] == [
        ("ada", 1, "replaced", ""),
        ("ada", 2, "edit", ""),
        ("bob", 3, "revoked", ""),
        ("cy", 5, "invalid", "too little"),
    ]
    assert (question.edited_by, [vote.sequence for vote in question.votes]) == ("ada", [4])
