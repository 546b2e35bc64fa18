"""Random cases: a handler, submissions with random options, and the options that the run must then have."""

import dataclasses
import random
import re
import uuid

from flowfabric import Template
from flowfabric.contracts import ExecutionPolicy, RetryPolicy
from flowfabric.contracts.options import OPTIONS
from flowfabric.engine.ids import deterministic_execution_id

DOORS = ("submit", "replay", "fork", "parent", "merge")
INTERFACES = {
    "python": "run",
    "python by name": "run",
    "http": "run",
    "cli": "run",
    "python schedule": "schedule",
    "http schedule": "schedule",
    "cli schedule": "schedule",
    "python flow": "member",
    "http flow": "member",
    "cli flow": "member",
}
"""The interfaces, each with what it submits."""
DIRECT = [name for name, subject in INTERFACES.items() if subject == "run"]
WITH_HANDLER = ("python", "python schedule", "python flow", "child")
"""The interfaces that have the handler's code, and so can call its functions."""

LANES = ("default", "fast", "slow")
BUDGETS = ("daily", "monthly", "yearly")
QUOTAS = ("tenants", "regions")
HOOKS = ("apologise", "alert")
DAY = 86_400

DRAWS = {
    "lane": lambda chance: chance.choice(LANES),
    "priority": lambda chance: chance.choice([0, 3, 9_000]),
    "idempotency_key": lambda chance: f"key {chance.randrange(10**9)}",
    "key_window": lambda chance: chance.choice([1, 3]) * DAY,
    "delay": lambda chance: chance.choice([30, 90]),
    "deadline": lambda chance: chance.choice([2, 5]) * DAY,
    "tenant": lambda chance: chance.choice(["acme", "globex"]),
    "tags": lambda chance: {chance.choice(["customer", "team.name"]): f"t{chance.randrange(10**6)}"},
    "policy": lambda chance: ExecutionPolicy(retry_policy=RetryPolicy(max_retries=chance.randint(4, 6))),
    "budgets": lambda chance: chance.sample(BUDGETS, chance.randint(1, 2)),
    "limits": lambda chance: {chance.choice(["tokens", "cents"]): chance.choice([100, 200])},
    "quota": lambda chance: chance.choice(QUOTAS),
    "quota_key": lambda chance: f"tenant {chance.randrange(3)}",
    "lock": lambda chance: f"given/{chance.randrange(3)}",
    "places": lambda chance: chance.choice([1, 2, 5]),
    "overlap": lambda chance: chance.choice(["queue", "skip", "cancel"]),
    "on_failure": lambda chance: chance.choice(HOOKS),
    "execution_id": lambda chance: deterministic_execution_id(str(uuid.UUID(int=chance.getrandbits(128)))),
    "creator": lambda chance: chance.choice(["ada", "bob"]),
}
"""A valid random value for each option, as Python spells it."""
SEPARATING = (
    "lane",
    "priority",
    "policy",
    "budgets",
    "limits",
    "quota",
    "quota_key",
    "delay",
    "deadline",
    "tenant",
)
"""The options in which submissions must agree to be merged."""


@dataclasses.dataclass
class Call:
    """The arguments of the handler. ``dry_run`` is None if it is omitted."""

    account: str
    cents: int
    dry_run: bool | None = None


@dataclasses.dataclass
class Submission:
    """A submission or a correction. A ``flaw`` is a mistake for which it must be refused."""

    interface: str
    call: Call
    options: dict
    flaw: str | None = None


@dataclasses.dataclass
class Case:
    """One handler and what is sent to it.

    Attributes:
        shape: the handler takes ``several`` required parameters, a ``single`` dict, or a ``list``.
        declared: the options of the handler's decorator.
        asks: whether the handler has its amount approved.
        reads_state: whether the handler reads its lock's state before its first step.
        is_deployed: whether the same code is deployed as another release before the correction.
        merging: ``batch`` or ``debounce``, for the door ``merge``.
        children: the options that the parent gives its child before and after the correction.
    """

    name: str
    door: str
    is_encrypted: bool
    shape: str
    declared: dict
    asks: bool = False
    reads_state: bool = False
    is_deployed: bool = False
    merging: str | None = None
    submissions: list = dataclasses.field(default_factory=list)
    correction: Submission | None = None
    children: tuple = ()

    def __str__(self):
        text = "".join(f"{name}: {value}\n" for name, value in vars(self).items() if value)
        return re.sub(r"ExecutionPolicy\(.*?(max_retries=\d+).*?on_failure=None\)", r"<\1>", text)

    @property
    def is_stored_by_name(self):
        """Whether the first input is stored as an object of arguments, although one value would fit."""
        return self.shape == "single" and self.submissions[0].call.dry_run is not None

    def add_submission(self, interface, call, options):
        # Without the handler, an input that is a single dict has no room for a second argument.
        if self.shape == "single" and interface not in WITH_HANDLER:
            call = dataclasses.replace(call, dry_run=None)
        self.submissions.append(Submission(interface, call, options))


class Computed:
    """A ``lock`` or ``quota_key`` function, for a handler of any shape."""

    def __init__(self, prefix):
        self.prefix = prefix

    def __repr__(self):
        return f"{type(self).__name__}({self.prefix!r})"

    def of(self, call):
        return f"{self.prefix}/{call.account}"

    def option(self, shape):
        return {
            "several": lambda account, cents, dry_run: f"{self.prefix}/{account}",
            "single": lambda order, dry_run: f"{self.prefix}/{order['account']}",
            "list": lambda items: f"{self.prefix}/{items[0]['account']}",
        }[shape]


class Templated(Computed):
    """The same name from a ``Template``, which also applies to submitters without the handler."""

    def option(self, shape):
        return Template(self.prefix + {"several": "/{account}", "single": "/{order.account}"}[shape])


def generate(seed, number):
    """Return a case. Consecutive numbers take the doors in turn, and then the interfaces."""
    chance, door = random.Random(f"{seed}/{number}"), DOORS[number % len(DOORS)]
    interface = list(INTERFACES)[number // len(DOORS) % len(INTERFACES)]
    declared = draw(chance, ("lane", "priority", "budgets", "limits", "quota", "on_failure"))
    if "quota" in declared and chance.random() < 0.7:
        declared["quota_key"] = chance.choice([Computed, Templated])("key")
    declared["lock"] = chance.choice([None, "fixed", Computed("account"), Templated("account")])
    if declared["lock"] and door != "merge":
        declared |= draw(chance, ["places"])
    case = Case(
        name=f"seed {seed}, case {number}",
        door=door,
        is_encrypted=chance.random() < 0.4,
        shape=chance.choice(["several", "single"]),
        declared=declared,
    )
    if door == "merge":
        add_merges(chance, case)
        return case
    call = draw_call(chance, "first")
    if door == "parent":
        case.add_submission(interface, call, {})
        case.children = tuple(draw_options(chance, case, "child", accepted("http flow")) for _ in range(2))
        correcting = {"keep_journal": True}
    else:
        options = draw_options(chance, case, interface, accepted(interface))
        case.add_submission(interface, call, options)
        correcting = draw(chance, ("lock", "quota_key") if "quota" in declared | options else ("lock",), 0.25)
        correcting |= {"keep_journal": chance.random() < 0.6} if door == "replay" else {}
    if door == "submit":
        # Nobody can check an input that was encrypted without the handler, until a worker claims it.
        flaws = ["budgets", "quota", *([] if case.is_encrypted and "by name" in interface else ["input"])]
        case.submissions[0].flaw = chance.choice([None, None, None, *flaws])
        return case
    case.asks, case.reads_state, case.is_deployed = (chance.random() < share for share in (0.5, 0.3, 0.5))
    given = (declared, case.submissions[0].options, *case.children)
    case.reads_state &= all(options.get("places", 1) == 1 for options in given)
    if case.reads_state and correcting.get("keep_journal", True) and chance.random() < 0.4:
        correcting["trust_journal"] = True
    add_correction(chance, case, correcting)
    return case


def add_correction(chance, case, options):
    interface, call = chance.choice(DIRECT), draw_call(chance, chance.choice(["first", "second", "second"]))
    if case.shape == "single" and interface != "python" and not case.is_stored_by_name:
        call.dry_run = None
    flaw = "input" if chance.random() < 0.1 else None
    case.correction = Submission(interface, call, options, flaw)


def add_merges(chance, case):
    """Add submissions whose options are mostly equal, except for their tags and keys."""
    case.merging = chance.choice(["batch", "debounce"])
    case.shape = "list" if case.merging == "batch" else case.shape
    if case.merging == "batch" or not isinstance(case.declared["lock"], Templated):
        case.declared["lock"] = "fixed"
    if case.merging == "batch" and "quota_key" in case.declared:
        case.declared["quota_key"] = Computed("key")  # A template cannot lead into a batch's list.
    common = draw_options(chance, case, "http", SEPARATING)
    for number in range(chance.randint(2, 4)):
        varied = chance.sample(SEPARATING, chance.choice([0, 0, 1]))
        options = common | draw(chance, [*varied, "tags"], 1) | draw(chance, ["idempotency_key"])
        call = dataclasses.replace(draw_call(chance, "first"), cents=number)
        case.add_submission(chance.choice(DIRECT), call, consistent(case, options))


def accepted(interface):
    """Return the options that an interface takes. Python also takes those that no document has."""
    subject, names = INTERFACES[interface], []
    for option in OPTIONS:
        is_own = option.name == "creator" or (option.name, subject) == ("execution_id", "run")
        if subject in option.spellings or (is_own and interface.startswith("python")):
            names.append(option.name)
    return names


def draw(chance, names, share=0.4):
    return {name: DRAWS[name](chance) for name in names if chance.random() < share}


def draw_call(chance, account):
    return Call(account, chance.randrange(1, 10**6), chance.choice([None, True, False]))


def draw_options(chance, case, interface, names):
    options = consistent(case, draw(chance, names))
    if "lock" in options and interface in WITH_HANDLER and chance.random() < 0.4:
        options["lock"] = chance.choice([Computed, Templated])("submitter")
    return options


def consistent(case, options):
    """Leave out the options that need another option, or exclude one."""
    is_shared = (case.declared | options).get("places", 1) > 1
    is_valid = {
        "key_window": "idempotency_key" in options,
        "quota_key": "quota" in case.declared | options,
        "overlap": "lock" in options and "execution_id" not in options and not is_shared,
        "places": (case.declared | options)["lock"] is not None,
    }
    return {name: value for name, value in options.items() if is_valid.get(name, True)}
