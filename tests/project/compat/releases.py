"""The releases that ``RELEASING.md`` lists, and their files, which are taken from git."""

import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.project.tree import ROOT

ROW = re.compile(r"(?m)^\| (\d+) \| [\w.]+ \| `([0-9a-f]{8})` \| (\d+) \|$")


class CannotJudge(Exception):
    """A check could not run, so nothing is known about compatibility."""


class Release(NamedTuple):
    """A row of the table of releases."""

    number: int
    commit: str
    store_format: int


class Version(NamedTuple):
    """A tree of the project, and its number among the releases."""

    name: str
    number: int
    tree: Path


def releases(root=ROOT):
    """Return the releases, oldest first."""
    rows = ROW.findall((root / "RELEASING.md").read_text(encoding="utf-8"))
    return [Release(int(number), commit, int(store_format)) for number, commit, store_format in rows]


def today():
    """Return the working tree, which counts as the next release."""
    return Version("today's code", len(releases()) + 1, ROOT)


def check_out(release, parent, root=ROOT):
    """Write a release's files to a new folder in ``parent``."""
    archive = ["git", "-C", root, "archive", release.commit]
    try:
        packed = subprocess.run(archive, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        raise CannotJudge(
            f"the git history with release {release.commit} is missing. Use git and a full clone; "
            "`git fetch --unshallow` completes a shallow one"
        ) from None
    tree = parent / release.commit
    tree.mkdir()
    subprocess.run(["tar", "-x", "-C", tree], input=packed, check=True)
    return Version(release.commit, release.number, tree)
