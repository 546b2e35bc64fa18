"""Questions to people: approvals, answers, and the inbox."""

from __future__ import annotations

from typing import Final

from flowfabric.contracts.branches import BranchWait, SuspendBranchesArgs
from flowfabric.contracts.conditions import Single
from flowfabric.contracts.questions import (
    AnswerQuestionArgs,
    ApprovalTerms,
    ListQuestionsArgs,
    RequestApprovalArgs,
    RevokeAnswerArgs,
)
from flowfabric.contracts.suspensions import FreshWaitpoint
from flowfabric.core.questions import open_question
from flowfabric.core.records import Waitpoint
from flowfabric.testing.harness import TTL_MS
from flowfabric.testing.model.draw import Draw, generator, is_held

PEOPLE: Final = ("ada", "bob", "eve")


def _open(draw: Draw) -> list[Waitpoint]:
    return [one for one in draw.world.all(Waitpoint) if open_question(one)]


@generator(RequestApprovalArgs)
def request_approval(draw: Draw) -> RequestApprovalArgs:
    """A new one, or one that was requested before."""
    draw.keyring()
    execution = draw.running()
    own = [
        one for one in draw.world.all(Waitpoint) if one.question and one.execution_id == execution.identity
    ]
    waitpoint_id = draw.pick(own).waitpoint_id if own and draw.chance(0.5) else draw.new_id()
    terms = ApprovalTerms(
        of=draw.pick(((), PEOPLE)), quorum=draw.pick((1, 2)), timeout_ms=draw.pick((None, 4 * TTL_MS))
    )
    return RequestApprovalArgs(
        **draw.fenced(execution), waitpoint_id=waitpoint_id, name="go", terms=terms, journal_name=waitpoint_id
    )


@generator(SuspendBranchesArgs)
def wait_for_an_approval(draw: Draw) -> SuspendBranchesArgs:
    """As its handler does once people are notified."""
    held = {one.execution_id: one for one in draw.executions() if is_held(one, draw.now)}
    asked = draw.one_of([one for one in _open(draw) if one.execution_id in held], RequestApprovalArgs)
    wait = BranchWait(
        name=asked.waitpoint_id,
        ordinal=0,
        waitpoints=(FreshWaitpoint(waitpoint_id=asked.waitpoint_id, waitpoint_key=asked.waitpoint_key),),
        resume_condition=Single(waitpoint_key=asked.waitpoint_key),
    )
    return SuspendBranchesArgs(
        **draw.fenced(held[asked.execution_id]), suspension_id=draw.new_id(), waits=(wait,)
    )


@generator(AnswerQuestionArgs)
def answer_question(draw: Draw) -> AnswerQuestionArgs:
    """Mostly yes."""
    asked = draw.one_of(_open(draw), RequestApprovalArgs)
    return AnswerQuestionArgs(
        execution_id=asked.execution_id,
        name=draw.pick((asked.waitpoint_key, asked.waitpoint_id)),
        by=draw.pick(PEOPLE),
        payload=b'{"approved":false}' if draw.chance(0.2) else b'{"approved":true}',
    )


@generator(RevokeAnswerArgs)
def revoke_answer(draw: Draw) -> RevokeAnswerArgs:
    """Whether or not the person has answered."""
    asked = draw.one_of(_open(draw), RequestApprovalArgs)
    return RevokeAnswerArgs(
        execution_id=asked.execution_id, name=asked.waitpoint_id, person=draw.pick(PEOPLE)
    )


@generator(ListQuestionsArgs)
def list_questions(draw: Draw) -> ListQuestionsArgs:
    """Everybody's, or one person's."""
    return ListQuestionsArgs(of=draw.pick((None, *PEOPLE)), limit=draw.pick((1, 50)))
