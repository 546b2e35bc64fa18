"""The order in which a retry has received its recorded results holds for each later run of that attempt."""

import time
from concurrent.futures import ThreadPoolExecutor, as_completed

from flowfabric import FlowFabric, SyncTask
from flowfabric.testing import simulate


async def test_a_pool_thread_that_starts_late_keeps_its_place_in_a_rerun_of_the_retry():
    ff, seen, outages, start_s = FlowFabric(), [], [ConnectionError()], [0]

    def work(name):
        if name == "failing" and outages:
            raise outages.pop()
        time.sleep({"failing": 0, "first": 0.2, "second": 0.5}[name])
        return name

    @ff.handler(retries=1)
    def job(task: SyncTask):
        with (
            ThreadPoolExecutor(2) as pool,
            ThreadPoolExecutor(1, initializer=time.sleep, initargs=start_s) as late,
        ):
            places = {"first": late, "second": pool, "failing": pool}
            futures = [one.submit(task.step, name, work, name) for name, one in places.items()]
            done = list(as_completed(futures))
        task.step("store the order", int)
        seen.append([future.result() for future in done])
        task.wait_for_signal("end")

    async with simulate(ff) as sim:
        run = await ff.submit("job")
        await sim.advance(3_600)
        start_s[0] = 0.3
        await sim.crash()
        await run.signal("end")
        await sim.advance(3_600)
    assert seen == [["first", "second", "failing"]] * 2
