"""A program that debugs an example's completed and failed runs, from the store and from recordings.

It takes the app's name, and fails unless each ends as it really did and no step has started.
It reads the stores that ``keep_simulations`` has left in the current folder, or else the app's store.
"""

import io
import json
import sys
import tempfile
from collections import Counter
from contextlib import redirect_stdout
from itertools import product
from pathlib import Path

from flowfabric.cli import main
from flowfabric.cli.verbs.worker import load_app
from flowfabric.task.calls.tries import Tries

ENDINGS = {"completed": {"returned"}, "failed": {"raised", "failed_step"}}


def document(*words):
    with redirect_stdout(io.StringIO()) as output:
        main([*words, "--json"])
    return json.loads(output.getvalue())


def debug_all(app, folder):
    started, counts, handlers = [], Counter(), load_app(app).handlers
    Tries.until_success = lambda _, function: started.append(function)
    stores = [("--url", f"sqlite:///{path}") for path in Path().glob("simulation-*.db")] or [()]
    for store, (state, endings) in product(stores, ENDINGS.items()):
        for row in document("list", *store, "--state", state, "--limit", "1000")["executions"]:
            if row["execution_kind"] not in handlers:
                continue  # Its worker is in another language.
            if counts["not_called"] and not handlers[row["execution_kind"]].takes_task:
                continue  # It has no journal either, and an example may have hundreds.
            file = f"{folder}/{counts.total()}.json"
            for words in ((row["execution_id"], *store, "--save", file), ("--from", file)):
                report = document("debug", app, *words)
                if "the state that it read is gone" not in (report["reason"] or ""):
                    assert report["fits"], report
                    assert report["ending"] in {*endings, "not_called"}, report
            counts[report["ending"]] += 1
    assert counts
    assert counts.keys() != {"not_called"} or not any(handler.takes_task for handler in handlers.values())
    assert not started
    return counts


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.stdout.write(f"{debug_all(sys.argv[1], temporary)}\n")
