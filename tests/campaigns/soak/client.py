"""A client process: plays one case of each feature after the other, all features at once.

After SIGTERM it begins no new case, and waits for the open ones. After SIGINT it reports them and exits.
"""

import asyncio
import itertools
import os
import random
import signal
import sys
import traceback
from contextlib import suppress

from flowfabric.util import platform
from tests.campaigns.soak import ledger
from tests.campaigns.soak.app import ff
from tests.campaigns.soak.cases import Case
from tests.campaigns.soak.features import features_for

PAUSE_S_MAX = 4


async def play(feature, client, store, seed, stopping):
    draw = random.Random(f"{seed}/{client}/{feature.name}")
    for number in itertools.count():
        with suppress(TimeoutError):
            await asyncio.wait_for(stopping.wait(), draw.uniform(0, PAUSE_S_MAX))
        if number and (stopping.is_set() or feature.plants):
            return
        case = Case(f"{feature.name}-{client.removeprefix('client-')}-{number}", client, store, draw)
        case.record("case_began", feature=feature.name)
        try:
            await feature.drive(case)
        except asyncio.CancelledError:
            case.record("case_abandoned", traceback=traceback.format_exc())
            raise
        except Exception as error:  # noqa: BLE001 - the judge reports it
            case.record("case_failed", error=repr(error), traceback=traceback.format_exc())
        else:
            case.record("case_ended")


async def main(store, seed, mode):
    client, stopping = os.environ[ledger.ROLE_VARIABLE], asyncio.Event()
    platform.add_signal_handler(asyncio.get_running_loop(), signal.SIGTERM, stopping.set)
    async with ff, asyncio.TaskGroup() as group:
        ledger.write("ready")
        for feature in features_for(store, plant=mode == "plant"):
            if client in feature.clients:
                group.create_task(play(feature, client, store, seed, stopping))


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(*sys.argv[1:]))
