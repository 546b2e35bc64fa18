"""Running `cases.py` on Celery's own worker and on FlowFabric's, at the same time."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support import valkey

HERE = Path(__file__).parent


def compare(folder, store_url, pool, *arguments, **variables):
    """Return what Celery's side has seen, and what ours has. Ours has a broker that nothing serves."""
    server = valkey.Server()
    try:
        redis = f"redis://127.0.0.1:{server.listen()}"
        path = os.pathsep.join(filter(None, [str(HERE), os.environ.get("PYTHONPATH")]))
        shared = {"SIDE_POOL": pool, "PYTHONPATH": path, "PYTHONHASHSEED": "1", **variables}
        theirs = {"SIDE_BROKER": f"{redis}/1", "SIDE_BACKEND": f"{redis}/2"}
        ours = {"SIDE_BROKER": "memory://", "SIDE_BACKEND": f"{redis}/3", "FF_URL": store_url}
        with ThreadPoolExecutor() as threads:
            sides = (folder / "celery", shared | theirs), (folder / "ours", shared | ours)
            return list(threads.map(lambda side: _run(*side, arguments), sides))
    finally:
        server.remove()


def _run(folder, variables, arguments):
    folder.mkdir()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("FF_", "CELERY_"))}
    done = subprocess.run(
        [sys.executable, HERE / "cases.py", *arguments],
        cwd=folder,
        env=inherited | variables | {"SIDE_FOLDER": str(folder)},
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    assert done.returncode == 0, (folder / "worker.log").read_text()[-2_000:] + done.stderr
    return json.loads(done.stdout)
