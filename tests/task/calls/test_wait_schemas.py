"""A wait enforces each keyword of its schema, or its run is held back before it opens."""

from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

from flowfabric import FlowFabric, SyncTask, Task, errors
from flowfabric.contracts import ListQuestionsArgs, SendSignalArgs
from flowfabric.engine.ids import new_signal_id
from tests.support.simulations import also_served

PATTERN = "^DE[0-9]{2}$"
ACCOUNT = {"type": "string", "pattern": PATTERN}


def asking(app, **options):
    @app.handler
    async def refund(task: Task) -> Any:
        await task.sleep(1)
        return await task.step("pay", str, (await task.wait_for_signal("account", **options)).payload)

    return refund


async def start(ff, sim, **options):
    run = await ff.submit(asking(ff, **options))
    await sim.advance(2)
    return run


@also_served
async def test_an_answer_that_breaks_a_pattern_is_an_error_for_its_sender(ff, sim):
    run = await start(ff, sim, schema=ACCOUNT)
    with pytest.raises(errors.InvalidInput, match="expected a match of the pattern"):
        await run.signal("account", "nonsense")
    await run.signal("account", "DE12")
    assert await run.result() == "DE12"


async def test_an_early_signal_that_breaks_a_pattern_is_set_aside(ff, sim):
    run = await ff.submit(asking(ff, schema=ACCOUNT))
    for account in ("nonsense", "DE12"):
        await run.signal("account", account)
    assert await run.result() == "DE12"


@pytest.mark.parametrize("options", [{"schema": ACCOUNT}, {"choices": ["DE12"]}], ids=["schema", "choices"])
async def test_plain_text_is_checked_like_a_string(ff, sim, options):
    run = await start(ff, sim, payload_type=str, **options)
    for text in (b"nonsense", b"DE12"):
        answer = {"signal_name": "account", "payload": text, "payload_encoding": "text/plain"}
        await ff.engine.execute(
            SendSignalArgs(execution_id=run.execution_id, signal_id=new_signal_id(), **answer)
        )
        await sim.settle()
    assert await run.result() == "DE12"


async def test_an_answer_must_fit_the_schema_of_the_code_that_reads_it(ff, sim):
    run = await start(ff, sim, schema={"type": "string"})
    asking(newer := FlowFabric(), schema=ACCOUNT)
    await sim.deploy(newer)
    await run.signal("account", "nonsense")
    await sim.settle()
    await run.signal("account", "DE12")
    assert await run.result() == "DE12"


async def test_a_step_keeps_an_answer_that_it_has_acted_on_under_a_looser_schema(ff, sim):
    def register(app, schema):
        async def ask(task):
            account = (await task.wait_for_signal("account", schema=schema)).payload
            await task.step("pay", str, account)
            await task.sleep(60)
            return account

        @app.handler
        async def refund(task: Task) -> str:
            return await task.step(ask, task)

        return refund

    run = await ff.submit(register(ff, {"type": "string"}))
    await run.signal("account", "FR12")
    await sim.settle()
    register(newer := FlowFabric(), ACCOUNT)
    await sim.deploy(newer)
    assert await run.result() == "FR12"


async def test_a_bound_in_an_annotation_is_an_error_for_the_sender(ff, sim):
    run = await start(ff, sim, payload_type=pydantic.PositiveInt)
    with pytest.raises(errors.InvalidInput):
        await run.signal("account", 0)
    await run.signal("account", 1)
    assert await run.result() == "1"


@dataclass
class Plain:
    iban: Annotated[str, msgspec.Meta(pattern=PATTERN)]


Annotation = dict[str, Annotated[str, pydantic.Field(pattern=PATTERN)]]


class Model(pydantic.BaseModel):
    iban: str = pydantic.Field(pattern=PATTERN)


@pytest.mark.parametrize("kind", [Plain, Annotation, Model, "schema"])
async def test_the_pattern_of_a_type_is_enforced(ff, sim, kind):
    options = {"schema": Model.model_json_schema()} if kind == "schema" else {"payload_type": kind}
    run = await ff.submit(asking(ff, **options))
    for iban in ("nonsense", "DE12"):
        await run.signal("account", {"iban": iban})
    assert "DE12" in await run.result()


@pytest.mark.parametrize("remedy", ["repair", "waive"])
async def test_a_wait_does_not_open_with_a_keyword_that_it_cannot_enforce(ff, sim, remedy):
    run = await start(ff, sim, schema={**ACCOUNT, "format": "iban"})
    assert 'cannot be enforced, because of the format "iban"' in str(await run.explain())
    assert (await ff.engine.execute(ListQuestionsArgs())).questions == ()
    asking(newer := FlowFabric(), schema=ACCOUNT)
    await (run.waive() if remedy == "waive" else sim.deploy(newer))
    assert await sim.waits(run) == ["account"]
    with pytest.raises(errors.InvalidInput):
        await run.signal("account", "nonsense")


async def test_a_lenient_sync_handler_is_held_back_too(ff, sim):
    @ff.handler(strict=False)
    def refund(task: SyncTask) -> None:
        task.wait_for_signal("account", schema={"maxlength": 4})

    run = await ff.submit(refund)
    await sim.settle()
    assert 'the unknown keyword "maxlength"' in str(await run.explain())


async def test_a_run_of_the_last_release_opens_its_wait(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 6)
    run = await start(ff, sim, schema={"format": "iban"})
    await run.signal("account", "DE12")
    assert await run.result() == "DE12"
