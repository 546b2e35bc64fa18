"""A timeout policy that silently drops one of its handler's limits is reported."""

import pytest

from flowfabric import Cron
from flowfabric.contracts.policy import ExecutionPolicy, TimeoutPolicy


@pytest.mark.parametrize("is_scheduled", [False, True])
@pytest.mark.parametrize(
    ("limits", "advice"),
    [
        ({"execution_deadline_ms": 9_000}, ["timeout of report. To keep it, add attempt_timeout_ms=1000"]),
        ({"attempt_timeout_ms": 9_000}, ["deadline of report. To keep it, add execution_deadline_ms=2000"]),
        ({"attempt_timeout_ms": 9_000, "execution_deadline_ms": 9_000}, []),
        ({}, []),
    ],
)
@pytest.mark.usefixtures("sim")
async def test_a_policy_with_only_one_limit_warns_once(ff, caplog, limits, advice, is_scheduled):

    @ff.handler(timeout=1, deadline=2)
    async def report() -> None: ...

    policy = ExecutionPolicy(timeout_policy=TimeoutPolicy(**limits))
    for name in ("first", "second"):
        if is_scheduled:
            await ff.create_schedule(name, Cron("@yearly"), report, policy=policy)
        else:
            await ff.submit(report, policy=policy)
    assert [text.partition("removes the ")[2] for text in caplog.messages] == [
        f"{one}. [limit_lifted]" for one in advice
    ]
