"""The workflows on DBOS, as coroutines."""

from typing import ClassVar

from dbos import DBOS

from bench.systems.marks import mark
from bench.systems.workflows import POLL_PAUSE_S, STEPS, check_status, dbos, reply, small_step


@DBOS.step()
async def _small_step() -> str:
    return small_step()


@DBOS.step()
async def _reply(turn: int) -> str:
    return reply(turn)


@DBOS.step()
async def _check_status(number: int) -> str:
    return check_status(number)


@DBOS.workflow(name="async_ten_steps")
async def ten_steps(number: int) -> None:
    for _ in range(STEPS):
        await _small_step()
    mark("done", number)


@DBOS.workflow(name="async_signal_loop")
async def signal_loop(turns: int) -> None:
    for turn in range(turns):
        await DBOS.recv_async("say", timeout_seconds=3_600)
        await _reply(turn)


@DBOS.workflow(name="async_polling_loop")
async def polling_loop(rounds: dict[str, int]) -> None:
    for number in range(rounds["total"]):
        await _check_status(number)
        await DBOS.sleep_async(POLL_PAUSE_S if number >= rounds["hurried"] else 1e-6)


class System(dbos.System):
    """Async workflows, queue polled every 10 ms where it is measured."""

    prefix: ClassVar[str] = "async_"
