"""The judge: finds violations in a ledger, and never asks the store.

It allows what the manual allows. A try that was cut off before it was recorded may be repeated, and a worker
that has lost its lease may run on beside its successor.
"""

from collections import Counter
from itertools import pairwise
from typing import NamedTuple

from tests.campaigns.soak.app import RETENTION_S
from tests.campaigns.soak.ledger import Entries
from tests.campaigns.soak.tries import in_lease_order

KINDS = {
    "lost": "something that was acknowledged is gone",
    "repeated": "a recorded step ran again",
    "duplicate": "one submission, lease or frame exists twice",
    "limit": "a limit, a pause or a delay was passed",
    "unfinished": "something did not end",
    "result": "something ended with the wrong result",
    "error": "a handler saw a store error, or another error that is not its own",
    "crash": "a process exited by itself, or not cleanly",
    "audit": "the audit found damage",
    "invalid": "a feature or a disturbance never happened",
}
ENDED = {"completed", "failed", "cancelled", "expired", "skipped"}
SPLIT_KINDS = {"budget_usage", "quota", "child_group", "cost"}


class Violation(NamedTuple):
    kind: str
    case: str
    text: str


def judge(entries, features, disturbances, workers):
    """Return the violations in the entries of a run that had these features, disturbances and workers."""
    attribute_to_cases(entries)
    events = entries.by("event")

    def of(*names):
        return Entries(entry for name in names for entry in events.get(name, ()))

    found = [
        *_check_steps(of("began", "ended", "returned")),
        *_check_executions(of("ran", "finished", "due")),
        *_check_ends(of("acknowledged", "outcome", "final", "finished", "still_open")),
        *_check_reports(of("compared", "error", "exited", "audited")),
        *_check_trimming(of("trimmed", "continued")),
        *_check_cases(entries, {feature.name: feature for feature in features}),
        *_check_validity(
            of("case_began", "case_ended", "disturbed", "ran", "shared"), features, disturbances, workers
        ),
    ]
    assert all(violation.kind in KINDS for violation in found)
    return list(dict.fromkeys(found))


def attribute_to_cases(entries):
    """Give each entry of an execution the case and the part of that execution."""
    owners = {entry.execution: (entry.case, "") for entry in entries.where("acknowledged")}
    owners |= {entry.execution: (entry.case, entry.part) for entry in entries.where("ran")}
    for entry in entries:
        case, entry.part = owners.get(getattr(entry, "execution", None), ("", ""))
        entry.case = getattr(entry, "case", case)


def _check_steps(entries):
    """A try is recorded under its lease, so every later lease finds it in the journal."""
    tries = {entry.token: entry for entry in entries.where("began")}
    succeeded = set(entries.where("ended", succeeded=True).values("token"))
    for (journal, step), own in entries.by("journal", "step").items():
        case, where = own[0].case, f"step {step!r} of {journal}"
        began, tokens = in_lease_order(own.where("began")), set(own.where("returned").values("token"))
        if tokens - succeeded:
            yield Violation("result", case, f"{where} returned a value that no try has returned")
        elif len(tokens) > 1:
            yield Violation("repeated", case, f"{where} was recorded with {len(tokens)} results")
        elif tokens and began and began[-1].token not in tokens:
            yield Violation("repeated", case, f"{where} ran under epoch {began[-1].epoch}, after its record")
        for earlier, later in pairwise(began):
            if earlier.epoch == later.epoch and earlier.token in succeeded and not earlier.retries:
                yield Violation("repeated", case, f"{where} ran twice under epoch {later.epoch}")
        if len({one.key for one in began}) > 1:
            yield Violation("result", case, f"{where} had several step keys")
    for key, same in Entries(tries.values()).by("key").items():
        if len(same.by("journal", "step")) > 1:
            yield Violation("result", same[0].case, f"several steps had the key {key}")


def _check_executions(entries):
    runs = entries.where("ran")
    for (case, kind, part), same in runs.by("case", "kind", "part").items():
        if len(executions := same.by("execution")) > 1:
            yield Violation("duplicate", case, f"{kind} {part!r} ran as {sorted(executions)}")
    for (execution, epoch), same in runs.by("execution", "epoch").items():
        if len(same.by("pid", "lease")) > 1:
            yield Violation("duplicate", same[0].case, f"epoch {epoch} of {execution} had several holders")
    finished = entries.where("finished").by("case", "part")
    for due in entries.where("due"):
        if missing := [part for part in due.parts if (due.runs_case, part) not in finished]:
            yield Violation("lost", due.case, f"the scheduled times {missing} did not run")


def _check_ends(entries):
    """The store's last word on each acknowledged run must be what its client and its handler saw."""
    for execution, own in entries.by("execution").items():
        case, outcomes, finals = own[0].case, own.where("outcome"), own.where("final")
        for entry in own.where("still_open"):
            yield Violation("unfinished", case, f"{execution} is {entry.state}")
        if own.where("acknowledged") and (not finals or finals[0].state is None):
            yield Violation("lost", case, f"{execution} was acknowledged, and is not in the store")
            continue
        for final in finals:
            if outcomes and (final.state, final.result) != (outcomes[-1].state, outcomes[-1].result):
                yield Violation("lost", case, f"{execution} was {outcomes[-1].state}, and changed afterwards")
            elif final.state not in ENDED:
                yield Violation("unfinished", case, f"{execution} is {final.state}")
            elif final.state == "completed" and final.result not in own.where("finished").values("result"):
                yield Violation("result", case, f"{execution} has a result that its handler never returned")


def _check_reports(entries):
    for entry in entries.where("compared"):
        if entry.got != entry.expected:
            yield Violation("result", entry.case, f"{entry.what} is {entry.got}, not {entry.expected}")
    for entry in entries.where("error"):
        yield Violation("error", entry.case, f"{entry.execution} on {entry.role} saw {entry.error}")
    for entry in entries.where("exited"):
        if entry.code is None:
            yield Violation("crash", "", f"{entry.process} did not exit {entry.how}")
        elif entry.code or entry.how == "by itself":
            yield Violation("crash", "", f"{entry.process} exited {entry.how} with {entry.code}")
    if not entries.where("audited"):
        yield Violation("invalid", "", "there was no audit")
    for entry in entries.where("audited"):
        yield from (Violation("audit", "", text) for text in entry.violations)


def _check_trimming(entries):
    """A subscriber can lose only events that are older than the retention.

    An event is dated when its commit begins. A worker that is stopped in a commit therefore adds events that
    are as old as its stop.
    """
    for entry in entries.where("trimmed"):
        stops = [one.stopped for one in entries.where("continued") if one.at >= entry.subscribed]
        if entry.at - min([entry.subscribed, *stops]) <= RETENTION_S:
            yield Violation("lost", entry.case, "events were trimmed before the end of their retention")


def _check_cases(entries, features):
    for case, own in entries.by("case").items():
        if not (began := own.where("case_began")):
            continue
        if failed := own.where("case_failed"):
            yield Violation("result", case, f"the client got {failed[0].error}")
        elif not own.where("case_ended"):
            yield Violation("unfinished", case, "the client still waits")
        elif check := features[began[0].feature].check:
            try:
                yield from (Violation(kind, case, text) for kind, text in check(own))
            except (ValueError, LookupError) as error:
                yield Violation("result", case, f"the entries are not those of a sound case: {error!r}")


def _check_validity(entries, features, disturbances, workers):
    ended = entries.where("case_ended").by("case")
    played = Counter((one.feature, one.role) for one in entries.where("case_began") if one.case in ended)
    for feature in features:
        for client in feature.clients:
            if not played[feature.name, client]:
                yield Violation("invalid", "", f"{client} ended no case of {feature.name}")
    for name in set(disturbances) - set(entries.where("disturbed", hit=True).values("name")):
        yield Violation("invalid", "", f"{name} never hit")
    for name in set(workers) - set(entries.where("ran").values("role")):
        yield Violation("invalid", "", f"{name} ran no handler")
    for kind in SPLIT_KINDS - set(entries.where("shared").values("kind")):
        yield Violation("invalid", "", f"no {kind} record had shares")
