"""The warnings about schedules that run at other times than their authors may expect."""

from datetime import timedelta

import pytest

from flowfabric import Cron, FlowFabric


@pytest.mark.parametrize("is_all_down", [False, True])
@pytest.mark.parametrize(("catch_up", "days"), [("latest", "56"), ("none", "567"), ("all", "")])
async def test_the_times_that_catch_up_drops_are_named(ff, simulating, catch_up, days, is_all_down):
    @ff.handler(schedule=Cron("0 6 * * *", overlap="queue", catch_up=catch_up))
    async def invoice() -> None: ...

    async with simulating(ff) as sim:
        await sim.deploy(ff if is_all_down else FlowFabric())
        await (sim.outage if is_all_down else sim.advance)(timedelta(days=3))
    assert [one.code for one in sim.warnings] == ["schedule_time_dropped"] * len(
        days[: 1 if is_all_down else None]
    )
    for day in days[:1] + days[-1:]:
        assert any(
            f"2027-01-0{day}T06:00" in one.message and "'invoice'" in one.message for one in sim.warnings
        )


async def test_only_a_cron_that_restricts_both_day_fields_is_reported(sim):
    for days in (
        "* * *",
        "1 * *",
        "L * *",
        "1-7 6 *",
        "* * SAT#1",
        "* * 5L",
        "*/2 * MON",
        "1-7 * */7",
        "1-7 * SAT",
    ):
        Cron(f"0 22 {days}")
    Cron("@weekly")
    assert [(one.code, "1-7 * SAT" in one.message) for one in sim.warnings] == [("cron_both_days", True)]
