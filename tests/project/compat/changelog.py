"""The breaks that the changelog names, which alone may pass.

Every check describes a break as a line ``NAME: PROBLEM``.
"""

import re

from tests.project.tree import ROOT

HEADING = "Upgrade steps"


def named_breaks(release, changelog=None):
    """Return the code spans in the first line of each upgrade step that is newer than the release.

    The later lines of a step name the replacements, which must go on working.
    """
    text = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8") if changelog is None else changelog
    newer = re.split(rf"(?m)^## {re.escape(release)}$", text)[0]
    sections = re.findall(rf"(?ms)^### {HEADING}$(.*?)(?=^###? |\Z)", newer)
    steps = re.findall(r"(?m)^(?:-|\d+\.) .*", "".join(sections))
    return [set(re.findall(r"`([^`]+)`", step)) for step in steps]


def is_named(line, steps):
    """Return whether a step has a break's name. A command and its flag may also stand apart in one step.

    A field's name also stands for the constructor's parameter, and for the member of the HTTP schema.
    """
    name = line.partition(": ")[0]
    field = re.sub(r"^(?:Plain)?(\w+)(?:\((\w+)=\)|\.(\w+))$", r"\1.\2\3", name)
    return any({name, field} & spans or (" --" in name and set(name.split()) <= spans) for spans in steps)
