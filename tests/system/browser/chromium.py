"""Finds the Chromium of this system. Run as a program, it fails where there is none."""

import os
import shutil
import sys

NAMES = ("chromium", "chromium-browser", "google-chrome")
MISSING = "The browser tests need Chromium: `apt-get install chromium chromium-l10n`, or set CHROMIUM."
FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    # It reaches nothing but our servers. Under the name, it sees one as plain HTTP inside a network.
    "--host-resolver-rules=MAP flowfabric.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


def find_chromium() -> str | None:
    named = os.environ.get("CHROMIUM")
    return next(filter(None, map(shutil.which, [named] if named else NAMES)), None)


if __name__ == "__main__":
    sys.exit(None if find_chromium() else MISSING)
