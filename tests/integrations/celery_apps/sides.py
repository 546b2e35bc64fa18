"""Running a scene of `scenes.py` on Celery's own worker and on FlowFabric's, at the same time."""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.support import valkey
from tests.support.polling import block_until

HERE = Path(__file__).parent
OUTAGE_S = 4


def compare(folder, store_url, pool, *arguments, store=None, **variables):
    """Return what Celery's side has seen, and what ours has. Ours has a broker that nothing serves.

    A scene that asks for it has the server ``store`` restarted, and Celery's broker on the other side.
    """
    with ExitStack() as stack:
        stack.callback((backend := valkey.Server()).remove)
        stack.callback((broker := valkey.Server()).remove)
        redis = f"redis://127.0.0.1:{backend.listen()}"
        path = os.pathsep.join(filter(None, [str(HERE), os.environ.get("PYTHONPATH")]))
        shared = {"SIDE_POOL": pool, "PYTHONPATH": path, "PYTHONHASHSEED": "1", **variables}
        theirs = {"SIDE_BROKER": f"redis+socket://{broker.socket}", "SIDE_BACKEND": f"{redis}/2"}
        ours = {"SIDE_BROKER": "memory://", "SIDE_BACKEND": f"{redis}/3", "FF_URL": store_url}
        threads, seen = stack.enter_context(ThreadPoolExecutor(4)), []
        for name, own, server in (("celery", theirs, broker), ("ours", ours, store)):
            seen.append(threads.submit(_run, folder / name, shared | own, arguments))
            if store is not None:
                threads.submit(_restart, server, folder / name, seen[-1])
        return [side.result() for side in seen]


def _restart(server, folder, side):
    block_until(lambda: (folder / "stop store").exists() or side.done(), timeout_s=400)
    server.stop()
    (folder / "store is down").touch()
    time.sleep(OUTAGE_S)
    server.start()
    (folder / "store is back").touch()


def _run(folder, variables, arguments):
    folder.mkdir()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("FF_", "CELERY_"))}
    done = subprocess.run(
        [sys.executable, HERE / "scenes.py", *arguments],
        cwd=folder,
        env=inherited | variables | {"SIDE_FOLDER": str(folder)},
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    assert done.returncode == 0, (folder / "worker.log").read_text()[-2_000:] + done.stderr
    return json.loads(done.stdout)
