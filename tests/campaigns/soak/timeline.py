"""Print some cases beside the disturbances: ``python -m tests.campaigns.soak.timeline FOLDER CASE...``."""

import sys
from pathlib import Path

from tests.campaigns.soak.judge import attribute_to_cases
from tests.campaigns.soak.ledger import Reader

HIDDEN = {"at", "event", "role", "pid", "case", "journal", "key", "lease", "hold", "retries", "began"}


def main(folder, *cases):
    entries = Reader(Path(folder)).read_new()
    attribute_to_cases(entries)
    start = entries[0].at
    for entry in entries:
        if entry.case in cases or entry.event in ("disturbed", "exited"):
            fields = [
                f"{name}={value}" for name, value in vars(entry).items() if name not in HIDDEN and value != ""
            ]
            since = [f"since={entry.began - start:.2f}"] if entry.event == "disturbed" else []
            print(f"{entry.at - start:7.2f} {entry.role}[{entry.pid}] {entry.event}", *fields, *since)


if __name__ == "__main__":
    main(*sys.argv[1:])
