"""The counts and the verdict of one soak, as lines of text."""

import textwrap
from collections import Counter
from itertools import pairwise

from tests.campaigns.soak.judge import KINDS

SHOWN_PER_KIND = 10


def counts(entries):
    events = entries.by("event")
    ended = {entry.case: entry.at for entry in events.get("case_ended", ())}
    cases = [entry for entry in events.get("case_began", ()) if entry.case in ended]
    tries, returned = entries.where("began"), entries.where("returned")
    cut_off = {one.token for one in tries} - set(entries.where("ended").values("token"))
    progress = [entry.at for entry in returned]
    lines = {
        "cases": _tally(entry.feature for entry in cases),
        "disturbances": _tally(entries.where("disturbed", hit=True).values("name")),
        "executions": f"{len(entries.where('ran').by('execution'))} ran, "
        f"{len(entries.where('acknowledged').by('execution'))} acknowledged to clients",
        "handler runs": _tally(entries.where("ran").values("role")),
        "steps": f"{len(returned.by('token'))} recorded in {len(tries)} tries, "
        f"{len(cut_off)} died with a worker",
        "client calls repeated": _tally(entries.where("unanswered").values("code")),
        "longest case": "{:.1f} s ({})".format(
            *max(((ended[one.case] - one.at, one.case) for one in cases), default=(0, "none"))
        ),
        "longest time without a step": f"{max((b - a for a, b in pairwise(progress)), default=0):.1f} s",
        "audited": f"{sum(sum(one.checked.values()) for one in entries.where('audited'))} records and rows",
    }
    return [textwrap.fill(f"  {name}: {text}", 110, subsequent_indent="    ") for name, text in lines.items()]


def violations_by_kind(violations):
    lines = []
    for kind, meaning in KINDS.items():
        if found := [one for one in violations if one.kind == kind]:
            lines.append(f"  {kind} ({meaning}): {len(found)}")
            lines += [f"    {one.case or '-'}: {one.text[:300]}" for one in found[:SHOWN_PER_KIND]]
    return lines


def _tally(names):
    counted = Counter(names)
    listed = ", ".join(f"{name}={count}" for name, count in sorted(counted.items()))
    return f"{counted.total()} ({listed})" if counted else "0"
