"""Arguments are checked where they come in, and nothing has happened when one is refused."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from math import inf, nan
from pathlib import Path
from typing import Any

import apsw
import pytest

from flowfabric import FlowFabric, all_of, any_of, quorum
from flowfabric.client.budgets import budget_creation
from flowfabric.contracts.reads import ListExecutionsArgs
from flowfabric.errors import InvalidInput
from flowfabric.sync import FlowFabric as SyncFlowFabric

WRONG: list[tuple[dict[str, Any], type[Exception], str]] = [
    ({"idempotencykey": "a"}, TypeError, "no option 'idempotencykey'; did you mean 'idempotency_key'"),
    ({"hue": "red"}, TypeError, "no option 'hue'; there are: budgets, creator, "),
    ({"delay": "5m"}, InvalidInput, "delay is not valid: .*got '5m'"),
    ({"delay": nan}, InvalidInput, "delay is not valid: .*got nan"),
    ({"delay": inf}, InvalidInput, "delay is not valid: .*got inf"),
    ({"deadline": datetime(2030, 1, 1)}, InvalidInput, "deadline is not valid: .*replace.tzinfo=UTC."),  # noqa: DTZ001
    ({"deadline": "tomorrow"}, InvalidInput, "deadline is not valid: .*seconds or a timedelta"),
    (
        {"budgets": "team"},
        InvalidInput,
        r"budgets is not valid: expected a list of names, such as \['team'\], but got 'team'",
    ),
    ({"priority": "high"}, InvalidInput, "priority is not valid: expected a whole number, but got 'high'"),
    ({"lane": 5}, InvalidInput, "lane is not valid: expected the name of a lane, but got 5"),
    ({"tags": ["team"]}, InvalidInput, "tags is not valid: expected labels such as"),
]


@pytest.mark.parametrize(("options", "error", "words"), WRONG, ids=str)
async def test_a_wrong_option_is_refused_and_nothing_is_submitted(
    app: FlowFabric, options: dict[str, Any], error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        await app.submit("greet", **options)
    with pytest.raises(error, match=words):
        await app.submit_many("greet", [1, 2], **options)
    flow = app.flow("one")
    with pytest.raises(error, match=words):
        flow.add("greet", **options)
    assert flow.members == {}
    assert (await app.engine.execute(ListExecutionsArgs())).executions == ()


async def test_an_unknown_option_is_refused_inside_a_transaction_which_can_continue(tmp_path: Path) -> None:
    async with FlowFabric(f"sqlite:///{tmp_path}/work.db") as app:
        connection = apsw.Connection(f"{tmp_path}/work.db")
        connection.execute("BEGIN IMMEDIATE")
        with pytest.raises(TypeError, match="no option 'lanes'; did you mean 'lane'"):
            app.within(connection).submit("greet", lanes="slow")  # type: ignore[call-overload]
        run = app.within(connection).submit("greet", lane="slow")
        connection.execute("COMMIT")
        connection.close()
        assert (await app.engine.execute(ListExecutionsArgs())).executions == (run.execution_id,)


def test_an_unknown_option_is_refused_by_the_blocking_app() -> None:
    with SyncFlowFabric("memory://") as app, pytest.raises(TypeError, match="no option 'lanes'"):
        app.submit("greet", lanes="slow")  # type: ignore[call-overload]


async def test_an_undecorated_function_is_refused_with_advice(app: FlowFabric) -> None:
    async def forgotten() -> None: ...

    for wrong in (forgotten, None):
        with pytest.raises(TypeError, match=r"is not a handler: decorate the function with @ff.handler"):
            await app.submit(wrong)  # type: ignore[call-overload]
        with pytest.raises(TypeError, match="is not a handler"):
            app.flow("one").add(wrong)  # type: ignore[call-overload]


async def test_a_flow_and_its_key_are_looked_at_before_anything_is_submitted(app: FlowFabric) -> None:
    with pytest.raises(TypeError, match=r"None is not a flow; create one with `ff.flow\(kind\)`"):
        await app.submit_flow(None)  # type: ignore[arg-type]
    with pytest.raises(InvalidInput, match="kind is not valid: expected 1 to 256 characters"):
        app.flow("")
    flow = app.flow("one")
    flow.add("greet")
    with pytest.raises(InvalidInput, match="idempotency_key is not valid: expected a str"):
        await app.submit_flow(flow, idempotency_key=5)  # type: ignore[arg-type]
    first, second = [await app.submit_flow(flow, idempotency_key="") for _ in range(2)]
    assert first.flow_id != second.flow_id


async def test_names_ids_and_amounts_are_told_from_other_things(app: FlowFabric) -> None:
    run = await app.submit("greet")
    refused: list[tuple[Callable[[], Any], str]] = [
        (
            lambda: app.run(run),
            "execution_id is not valid: expected the id of a run, such as run.execution_id",
        ),  # type: ignore[arg-type]
        (lambda: app.flow_run(None), "flow_id is not valid: expected the id of a flow"),  # type: ignore[arg-type]
        (lambda: app.budget(None), "name is not valid: expected the name or id of a budget, but got None"),  # type: ignore[arg-type]
        (
            lambda: budget_creation("team", "default", hard=5),
            "hard is not valid: expected amounts by their dimension, such as",
        ),  # type: ignore[arg-type]
        (
            lambda: budget_creation("team", "default", soft={"usd": 0.5}),
            r"soft\['usd'\] is not valid: expected a whole number, but got 0.5",
        ),  # type: ignore[dict-item]
    ]
    for call, words in refused:
        with pytest.raises(InvalidInput, match=words):
            call()


async def test_a_time_to_wait_is_a_number_or_a_timedelta(app: FlowFabric) -> None:
    run = await app.submit("greet")
    for over in (0, -1, timedelta(0)):
        with pytest.raises(TimeoutError):
            await run.result(timeout=over)
    with pytest.raises(
        InvalidInput, match="timeout is not valid: expected seconds or a timedelta, but got '5s'"
    ):
        await run.result(timeout="5s")  # type: ignore[arg-type]


async def test_an_instant_is_the_same_in_every_zone(app: FlowFabric) -> None:
    there = datetime(2030, 1, 1, 9, tzinfo=UTC).astimezone()
    first = await app.submit("greet", deadline=there, idempotency_key="a")
    assert not first.duplicate


def test_members_may_be_given_one_by_one_or_in_a_list() -> None:
    flow = FlowFabric("memory://").flow("sums")
    one, two = flow.add("number", 1), flow.add("number", 2)
    assert any_of([one, two]) == any_of(one, two)
    assert all_of([one], two) == all_of(one, two)
    assert quorum(1, one) == quorum(1, [one])
    for wrong in ("number", None, [5]):
        with pytest.raises(TypeError, match=r"is not a flow member; pass a value returned by `flow.add`"):
            flow.add("total", after=wrong)  # type: ignore[arg-type]
    for impossible in (lambda: quorum(0, [one]), lambda: quorum(3, [one, two]), any_of):
        with pytest.raises(InvalidInput):
            impossible()


def test_an_invalid_duration_of_an_app_is_refused_with_its_name() -> None:
    for name in ("retention", "reclaim_grace"):
        with pytest.raises(InvalidInput, match=f"{name} is not valid: .*, 0 or more, but got '7d'"):
            FlowFabric("memory://", **{name: "7d"})  # type: ignore[arg-type]
