r"""The roles that a journal entry can have, and the only parser of journal names.

An entry's key is a *name* and an *ordinal*, which counts the earlier uses of that name. The entry stores its
``Role``, so a name that a user chooses never decides how the entry is treated. There are three sorts:

| sort | name | example |
| --- | --- | --- |
| a *call* of the handler | its branch's path, then its own name | ``map[0]/3 > fetch`` |
| an *attachment* to a call | the call's name and ordinal, then a suffix | ``map[0]/3 > fetch[0] failed`` |
| a fact about the whole run | fixed | ``flowfabric order of the handler`` |

An attachment's own ordinal tells several of its role apart, such as the failed tries of one step. A step that
has the name of another sort of call, such as ``race``, only takes the next ordinal of that name.

A path has one segment for each enclosing step (``charge[0] > ``), member of a group (``race[0]/1 > ``) and
asyncio task (``fetch/0 > ``). A name that is too long is replaced by its digest, and kept in ``full_name``.

In journals of format 4, a user's name that could equal one of the engine's keys gets a backslash, as in
``fetch[0] \failed``, so two calls never share an entry and every name splits in exactly one way.
A journal of an earlier format stays unescaped, but its new entries store their role too. Only for an entry
that an earlier release has written does ``role_of`` read the name.
"""

import hashlib
import re
from collections.abc import Iterator
from enum import StrEnum
from typing import Final, TypeAlias

from flowfabric.contracts.children import ChildGroupEntry
from flowfabric.contracts.journal import CompensationState, JournalEntry, JournalKind
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.steps import PLUMBING_SUFFIXES
from flowfabric.errors import InvalidInput
lazy from flowfabric.core.records import JournalRecord

type Entry = JournalEntry | JournalRecord

JournalKey: TypeAlias = tuple[str, int]
"""The key of a journal entry: its name and its ordinal."""


class Role(StrEnum):
    """The meaning of a journal entry. The values are stored, so they never change."""

    # Calls

    STEP = "step"
    """The result of a step's function. An item of ``map``, an HTTP request and a notification are steps."""
    SLEEP = "sleep"
    """The time at which ``task.sleep`` ends."""
    WAIT = "wait"
    """The signals that ended a wait for a signal or an approval, or its timeout."""
    WINNERS = "winners"
    """The positions of the branches that won a ``race`` or a ``quorum``."""
    CHILDREN = "children"
    """The ids of the children that one ``call``, ``submit`` or ``map`` has submitted."""
    CHILD_END = "child_end"
    """The final state of a detached child, for which the handler has waited."""
    CHILD_CANCELLATION = "child_cancellation"
    """The fact that the handler has cancelled a child."""
    SUBMISSION = "submission"
    """The runs that ``ff.submit`` or one of its variants has returned."""
    RUN_CALL = "run_call"
    """The result of any other call to another run, such as ``run.signal`` or ``run.result``."""
    WAITPOINT = "waitpoint"
    """The id and the token of a waitpoint from ``create_waitpoint``."""
    WAITPOINT_CLOSURE = "waitpoint_closure"
    """The fact that such a waitpoint was closed unused."""
    NOTES = "notes"
    """The values that ``task.note`` has written."""
    REPLY = "reply"
    """The fact that the handler has answered or declined a request."""
    TAGS = "tags"
    """The tags that ``task.set_tags`` has written."""
    USAGE = "usage"
    """The outcome of ``task.report_usage``."""
    RESERVATION = "reservation"
    """The first reservation of a ``task.reserve`` block."""
    COMPENSATION = "compensation"
    """The position of a compensation among those that ``on_rollback`` and ``on_end`` have registered."""

    # Attachments

    TRY = "try"
    """A failed try of a step, and the time of the next try."""
    PROCESS = "process"
    """The CPU time and memory that one try has used in the process pool."""
    FAILURE = "failure"
    """The exception of a call, which re-runs raise again."""
    UNSTORED_FAILURE = "unstored_failure"
    """The fact that a call's exception could not be stored. Only format 2 has it."""
    RETRY = "retry"
    """The fact that a retry makes a failed call again, or sets a fired timer again."""
    CLEANUP = "cleanup"
    """The fact that the waits and children of a failed call were closed and cancelled."""
    FAILED_CLEANUP = "failed_cleanup"
    """The fact that a call was a failed attempt's reaction to its failure. Only format 4 has it."""
    DEADLINE = "deadline"
    """The time at which a wait times out."""
    RESTART = "restart"
    """The fact that a wait's outcome was discarded, so that the wait starts again."""
    QUESTION = "question"
    """The text and the choices that a wait shows to people."""
    ARGUMENTS = "arguments"
    """The arguments of a call that is to be approved, with their defaults filled in."""
    WAITPOINT_IDS = "waitpoint_ids"
    """The ids of the waitpoints that the first run passed to ``suspend``."""
    LOSERS_CANCELLED = "losers_cancelled"
    """The fact that the children of a race's losing branches were cancelled."""
    CHILD_RESULT = "child_result"
    """A copy of a single child's small result."""
    RESUBMISSION = "resubmission"
    """The children that a fork has submitted instead of the original's."""
    PART = "part"
    """A part of a run call's result that is too large for one entry."""
    POLLING = "polling"
    """The time since which a run call has been polling."""
    USAGE_CHARGED = "usage_charged"
    """The fact that a usage report was charged, although it raised an error."""
    RESERVATION_STATE = "reservation_state"
    """A later state of a ``task.reserve`` block."""
    VARIANT = "variant"
    """The digests that tell equal requests from a handler's own threads apart, such as their accounts."""
    UNDO = "undo"
    """The fact that a compensation has run. It runs like a step, and may have attachments of its own."""

    # Facts about the whole run

    ORDER = "order"
    """An edit of the order in which events reached the handler or a step; see ``core.journal.order``."""
    TIMER = "timer"
    """The deadline of an asyncio timer around a wait."""
    INTERRUPTION = "interruption"
    """The time at which to continue a handler that was suspended while a branch was busy outside steps."""
    STATE_COPY = "state_copy"
    """The state of the execution's lock as the handler has read it, for a rollback."""
    DECODED = "decoded"
    """An input or a signal as its validators and ``__post_init__`` have left it in the first run."""
    LEFTOVERS = "leftovers"
    """The calls that failed attempts have made after their failures, and those that retries have reused."""
    FATAL_ERROR = "fatal_error"
    """An exception that has ended an attempt, for the re-run of a rollback."""
    DRIFT = "drift"
    """The keys of calls whose drift has been reported, or the calls for which the run is held back."""
    CAUGHT_UP = "caught_up"
    """The fact that an attempt which has read its number has reached all recorded steps. From format 6."""
    ENDING = "ending"
    """The last events of an attempt, which only ``flowfabric debug`` reads. From format 6."""


SUFFIXES: Final = {
    Role.TRY: " try",
    Role.PROCESS: " process",
    Role.FAILURE: " failed",
    Role.UNSTORED_FAILURE: " not remembered",
    Role.RETRY: " begun anew",
    Role.CLEANUP: " closed",
    Role.FAILED_CLEANUP: " was cleanup",
    Role.DEADLINE: " timeout",
    Role.RESTART: " waits again",
    Role.QUESTION: " question",
    Role.ARGUMENTS: " effective arguments",
    Role.WAITPOINT_IDS: " waitpoints",
    Role.LOSERS_CANCELLED: " children cancelled",
    Role.CHILD_RESULT: " result",
    Role.RESUBMISSION: " anew",
    Role.PART: " part",
    Role.POLLING: " polled since",
    Role.USAGE_CHARGED: " counted",
    Role.RESERVATION_STATE: " state",
    Role.VARIANT: " variant",
    Role.UNDO: " done",
}
"""The attachments, with the suffixes of their names."""

RUN_FACTS: Final = frozenset(
    {
        Role.ORDER,
        Role.TIMER,
        Role.INTERRUPTION,
        Role.STATE_COPY,
        Role.DECODED,
        Role.LEFTOVERS,
        Role.FATAL_ERROR,
        Role.DRIFT,
        Role.CAUGHT_UP,
        Role.ENDING,
    }
)
CALLS: Final = frozenset(Role) - SUFFIXES.keys() - RUN_FACTS

REQUIRED: Final = CALLS - {Role.SLEEP, Role.WAIT, Role.RUN_CALL, Role.NOTES, Role.REPLY, Role.TAGS}
"""The calls that a re-run must reach before it begins a new call. Otherwise the code has changed."""
REPORTS: Final = frozenset({Role.NOTES, Role.REPLY, Role.TAGS, Role.USAGE})
"""The calls that a rollback may pass over if they are new."""
ADDABLE: Final = REPORTS | {Role.RESERVATION, Role.COMPENSATION}
"""The calls that a deployment may add anywhere. Once recorded, those in ``REQUIRED`` must be reached too."""
ACTIONS: Final = (
    CALLS - (ADDABLE - {Role.REPLY, Role.TAGS}) - {Role.SLEEP, Role.WAIT, Role.WINNERS, Role.WAITPOINT}
)
"""The calls that show that a handler has accepted a person's answer, if they follow it in the journal."""
RESULTS: Final = (CALLS - {Role.USAGE, Role.RESERVATION}) | {Role.FAILURE, Role.QUESTION}
"""The entries that a re-run takes instead of computing them again, from a lock's state for example.

A failure is among them because it is stored only if the handler has gone on after it.
"""

_TIMES: Final = (
    Role.SLEEP,
    Role.TRY,
    Role.PROCESS,
    Role.DEADLINE,
    Role.POLLING,
    Role.TIMER,
    Role.INTERRUPTION,
)
KINDS: Final = (
    dict.fromkeys(Role, JournalKind.STEP)
    | dict.fromkeys(_TIMES, JournalKind.SLEEP)
    | {Role.WAIT: JournalKind.WAIT}
)
"""The form of each role's entry: a value, a wake-up time, or signals."""

WAIT_ORDINAL_STRIDE: Final = 1 << 18
"""The amount added to the numeric part (the ordinal) of a wait's journal key when the wait is restarted.

Journal entries are immutable, so a wait whose answer cannot be decoded needs a new key. The amount is larger
than any ordinal that a loop can reach, so the keys do not collide. It is still small enough to allow a
restart for every signal that an execution accepts.
"""

ORDER_PREFIX: Final = "flowfabric order "
PAUSE_NAME: Final = "Retry-After"
"""The name of the sleep before ``http_client`` sends a refused request again."""
INTERRUPTION_NAME: Final = "left at work"
STATE_COPY_SUFFIX: Final = "[0] copy"
LEFTOVERS_NAME: Final = f"flowfabric leftovers{STATE_COPY_SUFFIX}"
"""A user's name with this suffix is escaped, so none can equal it."""
FATAL_ERROR_NAME: Final = f"flowfabric fatal error{STATE_COPY_SUFFIX}"
DRIFT_NAME: Final = f"flowfabric drift{STATE_COPY_SUFFIX}"
DRIFT_HOLD_NAME: Final = f"flowfabric drift hold{STATE_COPY_SUFFIX}"
GROUP_STOP_SUFFIX: Final = " stop"
"""The suffix of the event, not an entry, at which a group has stopped waiting for its members' steps."""

_BY_VALUE: Final = {role.value: role for role in Role}
_BY_SUFFIX: Final = {suffix: role for role, suffix in SUFFIXES.items()}
_BY_PREFIX: Final = {
    "note '": Role.NOTES,
    "set_tags '": Role.TAGS,
    "usage (reservation)": Role.RESERVATION,
    "usage ": Role.USAGE,
    "ff.submit": Role.SUBMISSION,
    "ff.": Role.RUN_CALL,
    "waitpoint ": Role.WAITPOINT,
    "cancel child ": Role.CHILD_CANCELLATION,
}

_SUFFIX: Final = "|".join(suffix[1:] for suffix in (*_BY_SUFFIX, GROUP_STOP_SUFFIX, " copy"))
_ORDER: Final = rf"{ORDER_PREFIX}(?:of the handler|(?:timer )?[0-9a-f]{{16}})"
_SEGMENT_END: Final = r"(?:\[\d+\]|/\d+) "
_AMBIGUOUS: Final = re.compile(
    rf"{_SEGMENT_END}(?=\\*> )|\[\d+\] (?=\\*(?:{_SUFFIX})\Z)|\A(?=\\*(?:{_ORDER}|{INTERRUPTION_NAME})\Z)"
)
"""The places in a user's name at which a backslash keeps it from reading as one of the engine's."""
_ESCAPED: Final = rf"({_AMBIGUOUS.pattern})\\"  # Few processes need it, so it is compiled on first use.
_SEPARATOR: Final = re.compile(rf"{_SEGMENT_END}> ")
_ATTACHMENT: Final = re.compile(rf"(.*)\[(\d+)\]( (?:{_SUFFIX}))", re.DOTALL)
_ORDER_NAME: Final = re.compile(_ORDER)
_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_NUMBERED: Final = re.compile(r"(.*)\[(\d+)\](/\d+)?", re.DOTALL)


# Roles


def role_of(entry: Entry) -> Role:
    """Return an entry's role."""
    return _BY_VALUE.get(entry.role) or _role_in_old_format(entry)


def checked_role(text: str, kind: JournalKind) -> str:
    """Return the role that a command states for an entry. A worker in another language may state none.

    Raises:
        InvalidInput: no entry of this kind has that role.
    """
    if text and (text not in _BY_VALUE or KINDS[_BY_VALUE[text]] is not kind):
        roles = ", ".join(role for role in Role if KINDS[role] is kind)
        raise InvalidInput(field="role", value=repr(text), rule=f"one of {roles}")
    return str(text)


def _role_in_old_format(entry: Entry) -> Role:
    """Infer a role from an entry's other fields and, where they do not settle it, from its name."""
    if entry.kind == JournalKind.WAIT:
        return Role.WAIT
    if entry.failed_try or entry.process:
        return Role.TRY if entry.failed_try else Role.PROCESS
    if entry.compensation is not None:
        return Role.UNDO if entry.compensation is CompensationState.DONE else Role.COMPENSATION
    is_sleep, has_run = entry.kind == JournalKind.SLEEP, entry.started_at is not None
    own = split(entry.name)[1]
    if is_order_name(entry.name) and not has_run:
        return Role.TIMER if is_sleep else Role.ORDER
    if not has_run:
        role = Role.STATE_COPY if entry.name.endswith(STATE_COPY_SUFFIX) else attachment_role(entry.name)
        if role is not None and KINDS[role] == entry.kind:
            return role
    if is_sleep:
        return Role.INTERRUPTION if entry.name == INTERRUPTION_NAME else Role.SLEEP
    if not has_run and own in ("race", "quorum"):
        return Role.WINNERS
    if not has_run and ChildGroupEntry.read(entry.value) is not None:
        return Role.CHILDREN
    role = next((role for prefix, role in _BY_PREFIX.items() if own.startswith(prefix)), Role.STEP)
    return Role.STEP if has_run and role in (Role.NOTES, Role.TAGS, Role.WAITPOINT) else role


def is_plumbing_step(entry: Entry) -> bool:
    """Return whether an entry is a step that only passes on an agent's event or signal."""
    return (entry.full_name or entry.name).endswith(PLUMBING_SUFFIXES)


def is_listed_step(entry: Entry, *, has_start_times: bool) -> bool:
    """Return whether an entry is the result of a function of the user's, which the list of steps shows.

    Args:
        entry: the entry.
        has_start_times: False for a journal of format 1 or 2, whose steps may lack a start time.
    """
    role = role_of(entry)
    if entry.role or (entry.started_at is None and not has_start_times):
        return role in (Role.STEP, Role.UNDO)
    is_run_call = role in (Role.SUBMISSION, Role.RUN_CALL)
    return entry.kind == JournalKind.STEP and entry.started_at is not None and not is_run_call


# Names


def escape(own: str) -> str:
    r"""Return the form in which a journal of format 4 stores a name that a user has chosen.

    >>> escape("items[0] charge"), escape("items[0] failed"), escape("rows[3] > limit")
    ('items[0] charge', 'items[0] \\failed', 'rows[3] \\> limit')
    """
    return _AMBIGUOUS.sub(_with_backslash, own)


def _with_backslash(place: re.Match[str]) -> str:
    return place[0] + "\\"


def unescape(name: str) -> str:
    """Return a journal name, or a part of one, as the user has written it."""
    return " > ".join(re.sub(_ESCAPED, r"\1", part) for part in parts_of(name)) if "\\" in name else name


def shortened(name: str) -> str:
    """Return a name unchanged, or its digest if it exceeds the length limit."""
    if len(name) <= NAME_CHARS_MAX:
        return name
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()


def is_digest(name: str) -> bool:
    """Return whether a name has the form of the digest that replaces a long name."""
    return _DIGEST.fullmatch(name) is not None


def full_name_of(entry: Entry) -> str | None:
    """Return an entry's name with its path, or None if only the digest of that name is stored."""
    return entry.full_name or (None if is_digest(entry.name) else entry.name)


def is_order_name(name: str) -> bool:
    """Return whether a key belongs to an ``ORDER`` or a ``TIMER``. This serves reads of the index alone."""
    return _ORDER_NAME.fullmatch(name) is not None


def parts_of(name: str) -> list[str]:
    """Split a name into the segments of its path, and its own name.

    >>> parts_of("map[0]/3 > fetch[0] > a > b")
    ['map[0]/3', 'fetch[0]', 'a > b']
    """
    ends = [separator.end() for separator in _SEPARATOR.finditer(name)]
    starts = [0, *ends]
    return [*(name[start : end - 3] for start, end in zip(starts, ends, strict=False)), name[starts[-1] :]]


def split(name: str) -> tuple[str, str]:
    """Split a name into its path, which ends with `` > `` unless it is empty, and its own name."""
    own = parts_of(name)[-1]
    return name[: len(name) - len(own)], own


def shown_parts(name: str) -> tuple[str, str]:
    """Return a name's branch and its own name, as people see them.

    >>> shown_parts("map[0]/3 > fetch"), shown_parts("a > b")
    (('map[0]/3', 'fetch'), ('', 'a > b'))
    """
    path, own = split(name)
    return unescape(path).removesuffix(" > "), unescape(own)


def step_title(name: str) -> str:
    """Return a call's own name for people, who know a compensation by the name that they gave it.

    >>> step_title("on_rollback refund[0] done"), step_title("charge")
    ('refund', 'charge')
    """
    own = split(name)[1]
    owner = owner_of(own) if attachment_role(own) is Role.UNDO else None
    return unescape(own if owner is None else re.sub("^on_(rollback|end) ", "", owner[0]))


def attachment_role(name: str) -> Role | None:
    """Return the role that a name's suffix stands for. This serves keys that are stored without a role."""
    attachment = _ATTACHMENT.fullmatch(name)
    return None if attachment is None else _BY_SUFFIX.get(attachment[3])


def owner_of(name: str) -> JournalKey | None:
    """Return the key of the call to which an attachment's name refers, or None if the name is a digest."""
    attachment = _ATTACHMENT.fullmatch(name)
    return None if attachment is None else (attachment[1], int(attachment[2]))


def key_of_label(label: str) -> JournalKey | None:
    """Return the key in a call's event key, ``name[ordinal]``, or None for the key of any other event."""
    numbered = _NUMBERED.fullmatch(label)
    return None if numbered is None or numbered[3] else (numbered[1], int(numbered[2]))


def call_digest(key: JournalKey) -> int:
    """Return a number of 48 bits that identifies a call in log records and in addresses. It is never 0."""
    return int.from_bytes(hashlib.blake2b(ascii(key).encode(), digest_size=6).digest()) or 1


def enclosing_calls(path: str) -> Iterator[tuple[JournalKey, bool]]:
    """Yield the key of each step and group in a path, outermost first, and whether it is a group.

    >>> list(enclosing_calls("sync/0 > race[1]/0 > charge[2] > "))
    [(('sync/0 > race', 1), True), (('sync/0 > race[1]/0 > charge', 2), False)]
    """
    for separator in _SEPARATOR.finditer(path):
        if numbered := _NUMBERED.fullmatch(path[: separator.end() - 3]):
            yield (numbered[1], int(numbered[2])), bool(numbered[3])


def enclosing_paths(path: str) -> list[str]:
    """Return the paths of a branch's ancestors and of the branch itself, except the root's empty path."""
    return [path[: separator.end()] for separator in _SEPARATOR.finditer(path)]


def innermost_group(path: str) -> JournalKey | None:
    """Return the key of the group of which a branch is a member, or None if it is not a member."""
    numbered = _NUMBERED.fullmatch(path.removesuffix(" > "))
    return (numbered[1], int(numbered[2])) if numbered and numbered[3] else None


def is_task_path(path: str) -> bool:
    """Return whether a path belongs to an asyncio task, whose segment is the name of its function."""
    segment = parts_of(path.removesuffix(" > "))[-1]
    return bool(segment) and " " not in segment and "]" not in segment


def is_in_step(path: str) -> bool:
    """Return whether a path leads into a step."""
    return not all(is_group for _, is_group in enclosing_calls(path))
