"""The releases that ``RELEASING.md`` lists, and their files, which are taken from git."""

import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.project.tree import ROOT

ROW = re.compile(r"\| (\d+) \| ([\w.]+) \| `([\w.]+)` \| (\d+) \|")


class CannotJudge(Exception):
    """A check could not run, so nothing is known about compatibility."""


class Release(NamedTuple):
    """A row of the table of releases."""

    number: int
    version: str
    commit: str
    store_format: int


class Version(NamedTuple):
    """A tree of the project, and its number among the releases."""

    name: str
    number: int
    tree: Path


def releases(root=ROOT):
    """Return the releases, oldest first."""
    lines = (root / "RELEASING.md").read_text(encoding="utf-8").splitlines()
    found = []
    for line in [line for line in lines if line.startswith("|")][2:]:
        if not (row := ROW.fullmatch(line)):
            raise CannotJudge(f"this row of RELEASING.md is not understood: {line}")
        found.append(Release(int(row[1]), row[2], row[3], int(row[4])))
    return found


def today():
    """Return the working tree, which counts as the next release."""
    return Version("today's code", len(releases()) + 1, ROOT)


def check_out(release, parent, root=ROOT):
    """Write a release's files to a new folder in ``parent``."""
    archive = ["git", "-C", root, "archive", release.commit]
    try:
        packed = subprocess.run(archive, capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        raise CannotJudge(
            f"the git history with release {release.commit} is missing. Use git and a full clone; "
            "`git fetch --unshallow` completes a shallow one"
        ) from None
    tree = parent / release.commit
    tree.mkdir()
    subprocess.run(["tar", "-x", "-C", tree], input=packed, check=True)
    return Version(
        f"{release.version} ({release.commit}, format {release.store_format})", release.number, tree
    )
