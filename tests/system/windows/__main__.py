"""Test on Windows Python under Wine, which is set up in ``.windows``.

It needs wine, wine64 and binutils from Debian, and micromamba.
"""

import argparse
import subprocess
import sys

from tests.project.tree import ROOT
from tests.system.windows import wine

SOAK_S = 120


def scenes():
    return subprocess.call([sys.executable, "-m", "pytest", "tests/system/windows"], cwd=ROOT)


def soak():
    with wine.running():
        return wine.run_python("-m", "tests.campaigns.soak", "--store", "sqlite", "--seconds", str(SOAK_S))


PARTS = {part.__name__: part for part in (scenes, soak)}


def main():
    parser = argparse.ArgumentParser(prog="make test-windows ARGS=", description=__doc__)
    parser.add_argument("--only", choices=PARTS)
    given = parser.parse_args()
    wine.set_up()
    failed = [name for name, part in PARTS.items() if given.only in (None, name) and part()]
    return f"failed: {', '.join(failed)}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())
