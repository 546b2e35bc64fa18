"""``actor=`` names a program that opens the store itself."""

from contextlib import closing

import apsw
import pytest

from flowfabric import FlowFabric, Task, errors, sync
from flowfabric.contracts.events import ReadOperatorLogArgs
from flowfabric.contracts.questions import AnswerQuestionArgs
from flowfabric.testing import simulate
from tests.server.threaded import served_from_a_thread


def entries(page, name):
    return [action.event.data for action in page.actions if action.event.name == name]


@pytest.mark.parametrize(("actor", "recorded"), [("billing", "billing"), (None, "")])
async def test_the_operator_log_names_the_actor(actor, recorded):
    async with FlowFabric("memory://", actor=actor) as ff:
        await (await ff.submit("bill")).cancel("a mistake")
        [entry] = entries(await ff.engine.execute(ReadOperatorLogArgs()), "cancelled")
    assert entry["actor"] == recorded


@pytest.mark.slow
def test_a_sync_app_answers_as_its_actor_or_on_a_persons_behalf():
    ff = sync.FlowFabric(actor="billing")

    @ff.handler
    async def refund(task: Task):
        decision = await task.wait_for_approval(of=["ada", "billing"], quorum=2)
        return [answer.by for answer in decision.answers]

    with simulate(ff) as sim:
        run = ff.submit(refund)
        sim.settle()
        run.approve(by="ada")
        own = AnswerQuestionArgs(execution_id=run.execution_id, name="approval", payload=b'{"approved":true}')
        ff.engine.execute(own)
        assert run.result() == ["ada", "billing"]
        answers = entries(ff.engine.execute(ReadOperatorLogArgs()), "answered")
    assert [(one["actor"], one["source_identity"]) for one in answers] == [
        ("billing", "billing"),
        ("billing", "ada"),
    ]


@pytest.mark.slow
def test_the_actor_also_acts_in_a_transaction(tmp_path):
    with sync.FlowFabric(f"sqlite:///{tmp_path / 'work.db'}", actor="billing") as ff:
        ff.submit_many("bill", range(40), lock="page")
        with closing(apsw.Connection(str(tmp_path / "work.db"))) as connection:
            connection.set_busy_timeout(20_000)
            connection.execute("BEGIN IMMEDIATE")
            ff.within(connection).submit("bill", 0, lock="page", overlap="cancel")
            connection.execute("COMMIT")
        cancellations = entries(ff.engine.execute(ReadOperatorLogArgs()), "cancelled")
    assert {entry["actor"] for entry in cancellations} == {"billing"}


@pytest.mark.parametrize("actor", ["", " ", "a\nb", "a" * 257, 7])
def test_an_actor_that_cannot_be_recorded_is_refused_at_once(actor):
    with pytest.raises(errors.InvalidInput, match="actor"):
        FlowFabric(actor=actor)


@pytest.mark.server
@pytest.mark.realtime
def test_a_server_records_the_token_instead(caplog):
    with served_from_a_thread(FF_API_TOKEN="t") as url, sync.FlowFabric(url, token="t", actor="ada") as ff:
        ff.submit("bill").cancel("a mistake")
        [entry] = entries(ff.engine.execute(ReadOperatorLogArgs()), "cancelled")
    assert (entry["actor"], "actor is ignored" in caplog.text) == ("api-token", True)
