"""Questions about the tries of steps, for the judge and the features' checks.

A worker that has lost its lease may run on, and begin a step after its successor has. So tries are ordered
by lease epoch, and only recorded tries, which held their lease throughout, count against a limit.
"""

CLOCK_SLACK_S = 0.1
"""How far a process's estimate of the store's clock may be off."""


def in_lease_order(tries):
    return sorted(tries, key=lambda one: (one.epoch, one.at))


def recorded_spans(entries, **fields):
    """Return the beginning and the end of each recorded try."""
    recorded = set(entries.where("returned").values("token"))
    ends = {entry.token: entry.at for entry in entries.where("ended")}
    return [(one.at, ends[one.token]) for one in entries.where("began", **fields) if one.token in recorded]


def peak_of(spans):
    """Return the highest number of spans that overlap."""
    return max((sum(start <= moment < end for start, end in spans) for moment, _ in spans), default=0)


def check_concurrency(entries, limit, **fields):
    if (peak := peak_of(recorded_spans(entries, **fields))) > limit:
        yield "limit", f"{peak} ran at once under a limit of {limit}"


def check_held(entries, step):
    """Check that a step did not begin before the driver's entry `releasing`."""
    [release] = entries.where("releasing")
    if early := [one for one in entries.where("began", step=step) if one.at < release.at]:
        yield "limit", f"{step!r} began {release.at - early[0].at:.3f} s before it was released"
