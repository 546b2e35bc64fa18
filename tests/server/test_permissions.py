"""A command does no more than its sender's role allows."""

import pytest

from flowfabric import errors
from flowfabric.contracts import AnswerQuestionArgs, SendSignalArgs
from flowfabric.server.auth import Principal, Role
from flowfabric.server.permissions import as_principal
from tests.core.harness import new_execution_id, new_id

SENDER, OPERATOR = (Principal("eve", None, frozenset({role})) for role in (Role.SIGNAL, Role.OPERATOR))


def test_only_an_operator_signals_in_another_name_or_without_a_declaration():
    signal = SendSignalArgs(
        execution_id=new_execution_id(), signal_id=new_id(), signal_name="go", source_identity="ada"
    )
    sent = as_principal(SENDER, signal)
    assert (sent.source_identity, sent.declared_only) == ("eve", True)
    assert as_principal(OPERATOR, signal) == signal


def test_only_an_operator_answers_for_another_person():
    answer = AnswerQuestionArgs(execution_id=new_execution_id(), name="approval", by="ada", payload=b"{}")
    with pytest.raises(errors.Unauthorized, match="only as 'eve'"):
        as_principal(SENDER, answer)
    assert as_principal(OPERATOR, answer) == answer
