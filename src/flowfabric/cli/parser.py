"""The whole command line: every verb, its arguments, and the function that carries it out.

Nothing heavy is imported here, so ``--help`` is quick.
"""

from __future__ import annotations

import argparse
import copy
import sys
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

from flowfabric.cli import values
from flowfabric.cli.exits import EXIT_CODES, USAGE
from flowfabric.cli.options import ActionSpec, CheckedOption, misplaced_option
from flowfabric.util import constants

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

PROGRAM: Final = "flowfabric"

ENVIRONMENT: Final = {
    "FF_URL": "the store, unless --url names it",
    "FF_TOKEN": "what a server knows you by, when the URL names one",
    "FF_NAMESPACE": "the namespace, unless --namespace names it",
    "FF_RETENTION": "how long workers and `retention` keep what has ended, such as 7d (1d), or off",
    "FF_FAILED_RETENTION": "the same for what has failed or expired (30d, or FF_RETENTION if that is set)",
    "FF_WAITPOINT_HMAC_SECRET": "64 hexadecimal digits: the secret that the first worker, `keys seed` and "
    "`keys rotate` install; a random one when it is unset",
    "FF_PUBLIC_URL": "where outsiders reach the server, for links that answer waitpoints",
    "FF_CONFIG": "a TOML file with settings of servers and workers, unless --config names it",
    "FF_DEBUG": "set it to see the traceback of a failure",
}


_POSITIONAL: Final = argparse.SUPPRESS
"""The help text of an ``ActionParser``'s positional arguments, which each action describes separately."""
_JSON: Final = "JSON text, @file, or - for stdin"
_KIND: Final = "execution kind, which is the handler's name"
_PAGE: Final = ("--limit", "--cursor")
_PRIORITY: Final = f"priority from 0 to {constants.PRIORITY_MAX}; higher is claimed first"
_REASON: Final = "reason to record in the operator log"


class Parser(argparse.ArgumentParser):
    """An argument parser that reports errors in one line and rejects empty values."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.register("type", None, values.filled)

    def add(
        self, usage: str, text: str, convert: Any = None, *, shown: object = None, **options: Any
    ) -> argparse.Action:
        """Add an argument, spelled as in a usage line.

        Args:
            usage: ``--flag``, ``--option VALUE`` or ``--repeated VALUE...`` for an option; ``NAME``,
                ``[OPTIONAL]``, ``SEVERAL...`` or ``[ANY...]`` for a positional argument.
            text: the argument's help text.
            convert: the function that parses the argument's value.
            shown: the default value as the help text should show it.
            options: further keyword arguments for ``add_argument``.
        """
        if shown is not None:
            text = f"{text} (default: {shown})"
        flag, _, value = usage.rpartition(" ")
        if value.startswith("--"):
            if "action" not in options:
                options = {"action": CheckedOption, "nargs": 0, "const": True, "default": False, **options}
            return self.add_argument(value, help=text, **options)
        if flag:
            options.setdefault("action", CheckedOption)
        if value.startswith("["):
            options["nargs"] = "*" if "..." in value else "?"
        elif "..." in value:
            options.update({"default": []} if flag else {"nargs": "+"})
        value = value.strip("[].")
        name = flag or options.pop("dest", value.lower())
        return self.add_argument(name, metavar=value, type=convert, help=text, **options)

    def error(self, message: str) -> NoReturn:
        """Say what is wrong and where to read more, and leave."""
        from flowfabric.util.escapes import escape_line

        print(f"error: {escape_line(message)}. See '{self.prog} --help'. [usage]", file=sys.stderr)
        raise SystemExit(USAGE)


class ActionParser(Parser):
    """The parser of a subcommand that has actions, such as ``schedule create`` and ``schedule list``.

    One flat parser reads the arguments of all actions, because an option may precede the action, which
    argparse's subparsers do not allow. Help is rendered from the nested parsers of ``help_parser``.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(add_help=False, **options)
        self.specs: dict[str, ActionSpec] = {}
        self.set_defaults(action_specs=self.specs)
        self.add_argument("-h", "--help", action=_ActionHelp, nargs=0, default=argparse.SUPPRESS)
        self.add_argument("action", metavar="ACTION", choices=self.specs)

    def add_action(
        self,
        name: str,
        summary: str,
        *options: str,
        takes: Mapping[str, str] | None = None,
        strict: bool = True,
    ) -> None:
        """Declare an action, and which of this parser's arguments it uses.

        Args:
            name: the action's name.
            summary: the action's one-line help text.
            options: flags that were added with ``add``.
            takes: help texts, keyed by the usage spelling of a positional argument, or by a further flag
                whose general help text does not fit this action.
            strict: whether to reject the options of other actions.
        """
        texts = takes or {}
        flags = {flag: text for flag, text in texts.items() if flag.startswith("--")}
        positionals = {usage: text for usage, text in texts.items() if usage not in flags}
        self.specs[name] = ActionSpec(summary, positionals, {**flags, **dict.fromkeys(options)}, strict)

    def help_parser(self, action: str | None = None) -> Parser:
        """Build a parser that only renders help: for one action, or for the subcommand as a whole."""
        if action is None:
            epilog = f"Run '{self.prog} ACTION --help' for the arguments of an action."
            parser = Parser(
                prog=self.prog, description=self.description, epilog=epilog, parents=[_common_options()]
            )
            actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
            for name, spec in self.specs.items():
                actions.add_parser(name, help=spec.summary)
            return parser
        spec = self.specs[action]
        parser = Parser(
            prog=f"{self.prog} {action}", description=_sentence(spec.summary), parents=[_common_options()]
        )
        for usage, text in spec.positionals.items():
            parser.add(usage, text)
        for flag, own_text in spec.options.items():
            option = copy.copy(self._option_string_actions[flag])
            option.help = own_text or option.help
            parser._add_action(option)  # noqa: SLF001 - argparse has no public way to add a built argument
        return parser


class _ActionHelp(argparse.Action):
    """``--help`` of an ``ActionParser``: the help of the preceding action, or else the list of actions."""

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, *_: Any) -> NoReturn:  # type: ignore[override]
        assert isinstance(parser, ActionParser)
        parser.help_parser(namespace.action).print_help()
        raise SystemExit(0)


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Read a command line.

    Raises:
        SystemExit: the command line is wrong, or help was asked for.
    """
    parser = build_parser()
    found = parser.parse_args(argv)
    if complaint := misplaced_option(found):
        parser.error(complaint)
    from flowfabric.errors import InvalidInput
    from flowfabric.settings import variable

    given = vars(found)
    found.url_given, found.namespace_given = given.get("url"), given.get("namespace")
    try:
        found.url = found.url_given or variable("FF_URL") or constants.DEFAULT_URL
        found.namespace = found.namespace_given or variable("FF_NAMESPACE") or constants.DEFAULT_NAMESPACE
    except InvalidInput as refusal:
        parser.error(str(refusal).rstrip("."))
    found.json = given.get("json", False)
    return found


def build_parser() -> Parser:
    """Make the parser of everything."""
    parser = Parser(
        prog=PROGRAM,
        description="Durable execution: run workers, submit work, look at it, and operate it.",
        epilog=_epilog(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[_common_options()],
        allow_abbrev=False,
    )
    parser.add_argument("--version", action=_Version, help="show the version and leave")
    verbs = parser.add_subparsers(
        title="verbs",
        dest="verb",
        metavar="VERB",
        required=True,
        parser_class=cast("type[Parser]", _verb_parser),
    )
    verbs.type = str  # it also gets what follows the verb, which its own parser judges
    _running_verbs(verbs)
    _reading_verbs(verbs)
    _operating_verbs(verbs)
    _signal_verbs(verbs)
    _budget_verb(verbs)
    _quota_verb(verbs)
    _flow_verb(verbs)
    _lane_verb(verbs)
    _workers_verb(verbs)
    _declarations_verb(verbs)
    _schedule_verb(verbs)
    _store_verbs(verbs)
    return parser


class _Version(argparse.Action):
    """Prints the installed version."""

    def __init__(self, **options: Any) -> None:
        super().__init__(nargs=0, **options)

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> NoReturn:
        from flowfabric.util.version import installed_version

        print(f"{PROGRAM} {installed_version()}")
        raise SystemExit(0)


def _epilog() -> str:
    lines = ["environment:", *(f"  {name}: {text}" for name, text in ENVIRONMENT.items())]
    lines += ["", "exit codes:", *(f"  {code}: {text}" for code, text in EXIT_CODES.items())]
    return "\n".join(lines)


def _common_options() -> argparse.ArgumentParser:
    """Options that may stand before and after the verb."""
    common = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
    group = common.add_argument_group("everywhere")
    group.add_argument("--url", metavar="URL", help=f"the store (FF_URL, else {constants.DEFAULT_URL})")
    group.add_argument(
        "--namespace",
        metavar="NAME",
        help=f"the namespace (FF_NAMESPACE, else {constants.DEFAULT_NAMESPACE})",
    )
    group.add_argument("--json", action="store_true", help="print JSON: one document, or one in each line")
    return common


def _running_verbs(verbs: Any) -> None:
    verb = _verb(verbs, "init", "write a small app to begin with", "dev:init")
    verb.add("[FILE]", "the new file (app.py)", default="app.py")

    summary = "run an app with the web page and a worker that reloads when code changes"
    verb = _verb(verbs, "dev", summary, "dev:dev")
    verb.add("[APP]", "a file, or module:attribute (app.py)", default="app.py")
    verb.add(
        "--listen ADDRESS", f"where the page is ({constants.DEFAULT_LISTEN_ADDRESS}, or the next free port)"
    )
    verb.set_defaults(config=None)

    summary = "run the handlers of an app until SIGTERM or SIGINT, then drain"
    verb = _verb(verbs, "worker", summary, "worker:work")
    verb.add("APP", "module:attribute of a FlowFabric, such as app:ff")
    verb.add("--lanes NAMES", "lanes to claim from (those of the handlers)", values.names)
    verb.add(
        "--concurrency N",
        f"handlers that run at the same time ({constants.DEFAULT_CONCURRENCY})",
        values.positive,
    )
    verb.add("--processes N", "processes for process=True (one a core)", values.positive)
    verb.add("--capabilities NAMES", "what this worker offers", values.names)
    verb.add(
        "--lease-ttl TIME",
        f"how long a silent worker keeps its work ({constants.DEFAULT_LEASE_TTL_S}s)",
        values.duration_ms,
    )
    verb.add(
        "--drain-timeout TIME",
        f"time to finish when told to stop ({constants.DEFAULT_DRAIN_TIMEOUT_S}s)",
        values.duration_ms,
    )
    verb.add(
        "--worker-id NAME",
        f"the logical name, shared by workers that are alike ({constants.DEFAULT_WORKER_ID})",
    )
    _process_options(verb)

    summary = "list the open executions that an app would hold back, and write nothing"
    verb = _verb(verbs, "check", summary, "check:check")
    verb.add("APP", "module:attribute of a FlowFabric, such as app:ff")
    verb.add("--kind KIND", "only executions of this kind")

    verb = _verb(verbs, "submit", "submit work, and wait for its result if asked to", "submissions:submit")
    verb.add("KIND", "the execution kind: a handler's name")
    verb.add("[INPUT]", "JSON text, @file, or - for standard input (null)")
    verb.add("--many FILE", "submit one execution for each line of JSON in FILE (- for standard input)")
    verb.add(
        "--lane NAME", "where it waits for a worker (the handler's lane)", default=constants.DEFAULT_LANE
    )
    verb.add("--priority N", "0 to 9000, higher is claimed first (the handler's)", int, default=0)
    verb.add("--idempotency-key KEY", "submitting again with this key finds the first submission")
    verb.add("--key-window TIME", "for so long after its end (1d)", values.duration_ms)
    verb.add("--quota-key KEY", "each key has the limits of the handler's quota for itself")
    verb.add("--delay TIME", "how long it may not be claimed yet", values.duration_ms)
    verb.add("--tag KEY=VALUE...", "a label; may be repeated", values.tag)
    verb.add("--wait", "wait for the end, print the result, and fail if it did not complete")
    verb.add("--timeout TIME", "how long --wait waits at most", values.duration_ms)


def _reading_verbs(verbs: Any) -> None:
    verb = _verb(verbs, "list", "list executions, the newest first", "lists:list_executions")
    _filter_options(verb, by_reason=True)
    _page_options(verb)

    summary = "show one execution: state, attempts, waitpoints, timeline, result"
    verb = _verb(verbs, "show", summary, "show:show")
    _id(verb)

    summary = "say why one execution does not run, and what would change it"
    verb = _verb(verbs, "explain", summary, "show:explain")
    _id(verb)

    summary = "print frames as they are written, until the execution ends"
    verb = _verb(verbs, "tail", summary, "events:tail")
    _id(verb)
    either = verb.add_mutually_exclusive_group()
    either.add_argument("--attempt", type=int, metavar="N", help="only this attempt, counted from 0")
    either.add_argument("--all", action="store_true", help="also the state, the progress and the notes")

    verb = _verb(verbs, "events", "print what happened, in order, and what happens", "events:events")
    verb.add(
        "--family NAMES", f"only these: {', '.join(constants.EVENT_FAMILIES)} (all)", values.names, default=()
    )
    verb.add("--tag KEY=VALUE", "only executions that had this tag", values.tag)
    _event_options(verb)

    verb = _verb(verbs, "log", "print what operators did, who it was, and why", "events:log")
    _event_options(verb)


def _operating_verbs(verbs: Any) -> None:
    verb = _verb(verbs, "cancel", "cancel executions that have not ended", "executions:operate")
    _ids_or_filter(verb)
    verb.add("--reason TEXT", "why, for the record", default="cancelled by an operator")
    verb.add("--no-rollback", "end at once, and run no compensations")

    verb = _verb(verbs, "replay", "run ended executions again", "executions:operate")
    _ids_or_filter(verb, by_reason=True)
    verb.add("--keep-journal", "do not run again what was recorded")

    verb = _verb(verbs, "fork", "submit a copy of an execution that goes on from a step", "executions:fork")
    _id(verb)
    verb.add("STEP", "the first step that runs again")
    verb.add("--input INPUT", "JSON text, @file, or - (that of the original)")

    verb = _verb(verbs, "pause", "keep executions from being claimed until unpaused", "executions:operate")
    _ids_or_filter(verb)
    verb.add("--reason TEXT", "why, for the record", default="paused by an operator")

    verb = _verb(verbs, "unpause", "end the pause of executions", "executions:operate")
    _ids_or_filter(verb)


def _signal_verbs(verbs: Any) -> None:
    for name, approved in (("approve", True), ("refuse", False)):
        verb = _verb(verbs, name, f"{name} what an execution waits for", "signals:approve")
        verb.set_defaults(approved=approved)
        _id(verb)
        verb.add("--signal NAME", "the approval or signal (approval)", default="approval")
        plain = '{"approved": true}' if approved else '{"approved": false}'
        verb.add("--payload JSON", f"the answer: JSON text, @file or - ({plain})", default=plain)
        verb.add("--as WHO", "who decides (the token's name, else the user's)", dest="identity")

    verb = _verb(verbs, "approvals", "list the approvals that wait for answers", "signals:list_approvals")
    verb.add("--of PERSON", "only those that wait for this person")
    actions = verb.add_subparsers(
        title="actions", metavar="[ACTION]", parser_class=cast("type[Parser]", _verb_parser)
    )
    summary = "take a person out of an approval, with answer and link"
    verb = _verb(actions, "revoke", summary, "signals:revoke")
    _id(verb)
    verb.add("NAME", "the approval")
    verb.add("PERSON", "who has no more say in it")
    verb.add("--reason TEXT", "why, for the record")

    verb = _verb(verbs, "signal", "send a signal to an execution", "signals:send_signal")
    verb.add("ID", "the execution's full id; left out with --key", dest="execution_id")
    # Not [ID]: argparse would then take the id for the name whenever an option follows it.
    verb.add("NAME", "the signal's name").required = False
    verb.add("--key KEY", "name the execution by the idempotency key it was submitted with")
    verb.add("--payload JSON", "JSON text, @file, or - for standard input")
    verb.add(
        "--waitpoint ID",
        "only to this waitpoint; without it, to what waits for NAME, now or later",
        values.uuid,
    )
    verb.add("--token TOKEN", "present this token instead of looking one up; needs --waitpoint")
    verb.add("--idempotency-key KEY", "a signal with the same key counts once")
    verb.add("--as WHO", "who sends it, for the record", dest="identity")

    summary = "print the token of an open waitpoint; whoever has it may signal"
    verb = _verb(verbs, "token", summary, "signals:token")
    _id(verb)
    verb.add("[WAITPOINT]", "its id (the only one)", values.uuid)

    summary = "print the link that answers a waitpoint in a browser, once"
    verb = _verb(verbs, "link", summary, "signals:link")
    _id(verb)
    verb.add("NAME", "the signal that it sends")
    verb.add("--question TEXT", "what is asked, as the page shows it", str, default="")
    verb.add(
        "--choice LABEL=JSON...",
        "something to choose, with what it sends; may be repeated (a text is asked for)",
        values.choice,
        dest="choices",
    )
    verb.add("--person WHO", "the only name under which the link answers")
    verb.add("--public-url URL", "where outsiders reach the server (FF_PUBLIC_URL)")


def _budget_verb(verbs: Any) -> None:
    verb = _verb_with_actions(verbs, "budget", "manage budgets and show their usage", "budgets:manage_budget")
    # Not [NAME]: argparse would then reject a name that follows an option.
    verb.add("NAME", _POSITIONAL).required = False
    verb.add("--reason TEXT", _REASON, str, default="")
    verb.add("--setting NAME...", "remove only the override of this setting, such as hard.tokens; repeatable")
    verb.add("--dimension NAME", "dimension to rank by", shown="the dimension closest to its hard limit")
    verb.add("--limit N", "number of spenders to list", values.positive, default=10, shown=10)
    for flag, effect in (("--hard", "usage above it is rejected"), ("--soft", "usage above it is flagged")):
        text = f"{flag[2:]} limit of a dimension, such as tokens=1000: {effect}; 0 for no limit; repeatable"
        verb.add(f"{flag} NAME=NUMBER...", text, values.amount)
    verb.add(
        "--on-hard-limit POLICY",
        "when a usage report would exceed a hard limit: deny only that report, "
        "or also pause or cancel the budget's executions",
        choices=constants.HARD_LIMIT_POLICIES,
        default="deny",
        shown="deny",
    )
    verb.add("--advisory", "count usage and report breaches, but do not enforce the limits")
    verb.add("--reset-every TIME", "reset usage to zero at this interval", values.duration_ms, shown="never")

    name, limits = {"NAME": "the budget's name or id"}, ("--hard", "--soft")
    options = (*limits, "--on-hard-limit", "--advisory", "--reset-every")
    verb.add_action("create", "create a budget", *options, takes={"NAME": "name of the new budget"})
    verb.add_action("list", "list budgets with their usage and limits")
    verb.add_action("show", "show a budget's usage, limits and overrides", takes=name)
    verb.add_action("top", "list a budget's biggest spenders", "--dimension", "--limit", takes=name)
    verb.add_action("limit", "override a budget's limits", *limits, "--reason", takes=name)
    summary = "restore a budget's declared limits"
    verb.add_action("remove-overrides", summary, "--setting", "--reason", takes=name)
    verb.add_action("reset", "reset a budget's usage to zero", takes=name, strict=False)


def _quota_verb(verbs: Any) -> None:
    summary = "manage quota policies, which limit rate and concurrency"
    verb = _verb_with_actions(verbs, "quota", summary, "budgets:manage_quota")
    verb.add("NAME", _POSITIONAL).required = False
    limits = {
        "--per": "length of the rate limit's sliding window",
        "--requests": "maximum number of claims per window; 0 for no limit",
        "--concurrent": "maximum number of executions running at once; 0 for no limit",
    }
    verb.add("--per TIME", limits["--per"], values.duration_ms, default=60_000, shown="1m")
    verb.add("--requests N", limits["--requests"], values.whole, default=0, shown=0)
    verb.add("--concurrent N", limits["--concurrent"], values.whole, default=0, shown=0)
    text = "remove only the override of window_seconds, max_requests or max_concurrent; repeatable"
    verb.add("--setting NAME...", text)
    verb.add("--reason TEXT", _REASON, str, default="")

    name = {"NAME": "the quota policy's name or id"}
    verb.add_action("create", "create a quota policy", *limits, takes={"NAME": "name of the new policy"})
    verb.add_action("list", "list quota policies with their limits")
    verb.add_action("show", "show a quota policy's limits, overrides and busiest keys", takes=name)
    summary = "override a quota policy's limits; omitted limits stay unchanged"
    verb.add_action("limit", summary, "--reason", takes=name | limits)
    summary = "restore a quota policy's declared limits"
    verb.add_action("remove-overrides", summary, "--setting", "--reason", takes=name)


def _flow_verb(verbs: Any) -> None:
    verb = _verb_with_actions(verbs, "flow", "submit, inspect and cancel flows", "flows:manage_flows")
    verb.add("[SUBJECT]", _POSITIONAL)
    verb.add("--idempotency-key KEY", "submitting again with the same key returns the existing flow")
    _page_options(verb)
    verb.add("--reason TEXT", "reason to record with the cancellation", default="cancelled by an operator")
    verb.add(
        "--policy POLICY",
        f"which members to cancel along with the flow: {_either(constants.FLOW_CANCELLATION_POLICIES)}",
        choices=constants.FLOW_CANCELLATION_POLICIES,
        default="cancel_all",
        shown="cancel_all",
    )

    flow_id, file = {"ID": "the flow's id"}, {"FILE": "JSON file that describes the flow, or - for stdin"}
    verb.add_action("submit", "submit a flow from a JSON file", "--idempotency-key", takes=file)
    verb.add_action("list", "list flows", *_PAGE)
    verb.add_action("show", "show a flow's state and its graph of members", takes=flow_id)
    verb.add_action("members", "list a flow's members", *_PAGE, takes=flow_id)
    verb.add_action("cancel", "cancel a flow", "--reason", "--policy", takes=flow_id)


def _lane_verb(verbs: Any) -> None:
    verb = _verb_with_actions(verbs, "lane", "list lanes and change their state", "lanes:manage_lanes")
    verb.add("[NAME...]", _POSITIONAL, dest="lanes")
    verb.add("--reason TEXT", "reason to record, and to show for waiting executions", str, default="")
    verb.add("--limit N", "maximum number of lanes to list", values.positive, default=100, shown=100)
    verb.add("--cursor NAME", "start the list after this lane")
    count = constants.FLOW_PARTITIONS
    verb.add("--partitions N", "number of partitions to assume", values.positive, default=count, shown=count)

    verb.add_action("list", "list lanes with their states", *_PAGE)
    for action, summary in {
        "pause": "stop workers from claiming from lanes; submissions are still accepted",
        "resume": "let lanes accept submissions and claims again",
        "drain": "reject new submissions to lanes; workers still claim from them",
        "disable": "reject new submissions to lanes, and stop workers from claiming from them",
    }.items():
        verb.add_action(action, summary, "--reason", takes={"NAME...": f"the lanes to {action}"})
    summary = "show which lanes share a partition when execution ids are partitioned by lane"
    lanes = {"[NAME...]": "the lanes to compare (default: all lanes in the store)"}
    verb.add_action("collisions", summary, "--partitions", takes=lanes)


def _workers_verb(verbs: Any) -> None:
    summary = "list workers, or mark a worker as dead"
    verb = _verb_with_actions(verbs, "workers", summary, "workers:manage_workers")
    verb.add("[INSTANCE]", _POSITIONAL)
    verb.add("--lane NAME", "only workers that claim from this lane")
    _page_options(verb)
    verb.add("--reason TEXT", _REASON, default="marked by an operator")

    verb.add_action("list", "list registered workers", "--lane", *_PAGE)
    instance = {"INSTANCE": "the worker's instance id, as shown by 'workers list'"}
    verb.add_action("dead", "mark a worker as dead and revoke its leases", "--reason", takes=instance)


def _declarations_verb(verbs: Any) -> None:
    summary = "inspect or delete the handler declarations that workers have published"
    verb = _verb_with_actions(verbs, "declarations", summary, "declarations:manage_declarations")
    verb.add("[KIND]", _POSITIONAL)
    verb.add("--reason TEXT", _REASON, str, default="")

    # Not strict: manage_declarations checks --reason itself, and accepts an empty reason with any action.
    kind, only_kind = {"KIND": _KIND}, {"[KIND]": "only the declarations of this execution kind"}
    verb.add_action("list", "list handler declarations", takes=only_kind, strict=False)
    verb.add_action("show", "show a kind's declarations with their schemas", takes=kind, strict=False)
    verb.add_action("delete", "delete a kind's declarations", "--reason", takes=kind)


def _schedule_verb(verbs: Any) -> None:
    summary = "manage schedules, or preview a cron expression"
    verb = _verb_with_actions(verbs, "schedule", summary, "schedules:manage_schedules")
    verb.add("[NAME]", _POSITIONAL)
    verb.add("[ARGUMENT]", _POSITIONAL, dest="first")
    verb.add("[ARGUMENT]", _POSITIONAL, dest="second")
    timing = {
        "--cron": "run at the times of this cron expression: five fields, or a macro such as @daily",
        "--tz": "IANA time zone of the cron expression",
        "--every": "run at this fixed interval instead of by a cron expression",
        "--overlap": f"policy if the previous run has not ended: {_either(constants.OVERLAP_POLICIES)}",
        "--catch-up": f"which missed times to run: {_either(constants.CATCH_UP_POLICIES)}",
        "--jitter": "start each run up to this much later than scheduled",
    }
    verb.add("--cron EXPRESSION", timing["--cron"])
    verb.add("--tz ZONE", timing["--tz"], shown="UTC")
    verb.add("--every TIME", timing["--every"], values.duration_ms)
    verb.add("--overlap POLICY", timing["--overlap"], default="skip", shown="skip")
    verb.add("--catch-up POLICY", timing["--catch-up"], default="latest", shown="latest")
    verb.add("--jitter TIME", timing["--jitter"], values.duration_ms, default=0, shown=0)
    text = "remove only the override of this setting: when, overlap, catch_up or jitter_ms; repeatable"
    verb.add("--setting NAME...", text)
    verb.add("--lane NAME", "lane of the scheduled executions", shown="the handler's lane")
    verb.add("--priority N", _PRIORITY, int, shown="the handler's priority")
    verb.add("--quota-key KEY", "quota key of the scheduled executions")
    verb.add("--tag KEY=VALUE...", "tag for the scheduled executions; repeatable", values.tag)
    verb.add("--reason TEXT", _REASON, str, default="")
    verb.add("--after INSTANT", "list times after this ISO 8601 time with a UTC offset", shown="now")
    verb.add("--count N", "number of times to list", values.positive, default=5, shown=5)

    name = {"NAME": "the schedule's name"}
    verb.add_action("list", "list schedules")
    verb.add_action("show", "show a schedule's timing, upcoming times and missed runs", takes=name)
    verb.add_action(
        "create",
        "create a schedule; needs --cron or --every",
        *timing,
        *("--lane", "--priority", "--quota-key", "--tag"),
        takes=name | {"KIND": _KIND, "[INPUT]": f"input of each execution: {_JSON} (default: null)"},
    )
    summary = "override a schedule's timing; omitted options stay unchanged"
    verb.add_action("change", summary, "--reason", takes=name | timing)
    summary = "restore a schedule's declared timing"
    verb.add_action("remove-overrides", summary, "--setting", "--reason", takes=name)
    verb.add_action("pause", "stop a schedule from submitting executions", "--reason", takes=name)
    verb.add_action("resume", "resume a paused schedule at its next time", "--reason", takes=name)
    verb.add_action("trigger", "submit one execution of a schedule now", "--reason", takes=name)
    period = {
        "START": "start of the period, as an ISO 8601 time with a UTC offset",
        "[END]": "end of the period, exclusive (default: now)",
    }
    summary = "run a schedule for the times in a past period that have not run"
    verb.add_action("backfill", summary, "--reason", takes=name | period)
    verb.add_action("delete", "delete a schedule", "--reason", takes=name)
    verb.add_action(
        "next",
        "print the next times of a cron expression; needs no store",
        *("--tz", "--after", "--count"),
        takes={
            "EXPRESSION": "a cron expression, in quotes",
            "--jitter": "validated, but not added to the times",
        },
    )


def _keys_verb(verbs: Any) -> None:
    summary = "manage the keys that sign waitpoint tokens"
    verb = _verb_with_actions(verbs, "keys", summary, "keyring:manage_keys")
    verb.add("--kid NAME", "id of the new key", shown="a random id")
    verb.add(
        "--grace TIME",
        "how long tokens signed with the previous key stay valid",
        values.duration_ms,
        default=constants.DEFAULT_HMAC_GRACE_MS,
        shown=f"{constants.DEFAULT_HMAC_GRACE_MS // 3_600_000}h",
    )

    verb.add_action("list", "list the signing keys, without their secrets")
    kid = {"--kid": "id of the key (default: k1)"}
    verb.add_action("seed", "install the first signing key, unless one exists", takes=kid)
    verb.add_action("rotate", "replace the current signing key with a new key", "--kid", "--grace")


def _store_verbs(verbs: Any) -> None:
    verb = _verb(verbs, "audit", "check the invariants of everything stored", "maintenance:run_audit")
    verb.add("--everywhere", "all namespaces, not only this one")

    summary = "remove what ended long ago, in all namespaces, in one pass"
    verb = _verb(verbs, "retention", summary, "maintenance:trim")
    verb.add(
        "--older-than TIME",
        "what ended longer ago (FF_RETENTION, else 1d; for failures FF_FAILED_RETENTION, else 30d)",
        values.duration_ms,
    )
    verb.add("--limit N", "how many at most, up to 1000", values.positive, default=constants.PAGE_ROWS_MAX)

    verb = _verb(verbs, "migrate", "bring the store's schema up to date", "maintenance:migrate")
    verb.add("--check", "only say what is pending, and fail if something is")

    verb = _verb(verbs, "backup", "copy a SQLite store that is in use into a new file", "maintenance:back_up")
    verb.add("FILE", "the copy; it appears once it is complete and checked")

    _keys_verb(verbs)

    verb = _verb(verbs, "server", "serve the store over HTTP", "server:serve")
    verb.add("--listen ADDRESS", f"where to listen ({constants.DEFAULT_LISTEN_ADDRESS})")
    verb.add("--tokens FILE", "the tokens that are let in; see `new-token`")
    verb.add(
        "--insecure", "listen to other machines although no token is set", action="store_const", const="on"
    )
    _process_options(verb)

    summary = "make a token for the server; it is shown only this once"
    verb = _verb(verbs, "new-token", summary, "server:make_token")
    verb.add("NAME", "whose it is, for the record")
    verb.add(
        "--role ROLE",
        f"what it may do; may be repeated: {', '.join(constants.ROLES)}",
        dest="roles",
        action="append",
        choices=constants.ROLES,
        required=True,
    )
    verb.add("--everywhere", "for all namespaces, not only this one")


# What verbs share


def _verb(
    verbs: Any, name: str, summary: str, implementation: str, parser_class: type[Parser] = Parser
) -> Parser:
    parser: Parser = verbs.add_parser(
        name,
        help=summary,
        description=_sentence(summary),
        parser_class=parser_class,
        parents=[_common_options()],
        allow_abbrev=False,
    )
    parser.set_defaults(implementation=f"flowfabric.cli.verbs.{implementation}")
    return parser


def _verb_with_actions(verbs: Any, name: str, summary: str, implementation: str) -> ActionParser:
    parser = _verb(verbs, name, summary, implementation, parser_class=ActionParser)
    assert isinstance(parser, ActionParser)
    return parser


def _verb_parser(parser_class: type[Parser], **options: Any) -> Parser:
    """Create a subcommand's parser. argparse takes a single class for all subcommands, so this dispatches."""
    return parser_class(**options)


def _either(choices: Sequence[str]) -> str:
    return f"{', '.join(choices[:-1])} or {choices[-1]}"


def _sentence(summary: str) -> str:
    return f"{summary[:1].upper()}{summary[1:]}."


def _id(verb: Parser) -> None:
    verb.add("ID", "the execution's full id", values.execution_id, dest="execution_id")


def _process_options(verb: Parser) -> None:
    """What every process that stays can be told."""
    verb.add("--config FILE", "a TOML file with settings; flags and environment win over it")
    verb.add("--log-format FORMAT", "text or json (text)", choices=constants.LOG_FORMATS)
    verb.add("--log-level LEVEL", "debug, info, warning or error (info)")
    verb.add(
        "--metrics-listen ADDRESS",
        "answer GET /metrics there, such as 127.0.0.1:9464 (FF_METRICS_LISTEN_ADDR)",
    )


def _filter_options(verb: Parser, *, by_reason: bool) -> None:
    """The conditions that choose executions; ``listing.filter_of`` reads them."""
    verb.add("--kind KIND", "only this kind")
    verb.add("--state STATE", f"only this state: {', '.join(constants.STATES)}", choices=constants.STATES)
    verb.add("--lane NAME", "only this lane")
    verb.set_defaults(failure_reason=None)
    if by_reason:
        verb.add("--reason TEXT", "only with this text in the reason", dest="failure_reason")
    verb.add("--tag KEY=VALUE...", "only with this tag", values.tag)
    verb.add(
        "--since TIME",
        "only what ended, or else was submitted, since then: 3d, or ISO 8601 with a zone",
        values.since,
    )
    verb.add("--version N", "only what began with this version of its handler", values.whole)
    verb.add("--parent ID", "only the children of this execution", values.execution_id)
    verb.add("--schedule NAME", "only what this schedule has submitted")
    verb.add("--open", "only what has not ended")
    verb.add("--retrying", "only what has failed an attempt and tries again")


def _ids_or_filter(verb: Parser, *, by_reason: bool = False) -> None:
    verb.add("[ID...]", "ids, unless there is a filter", values.execution_id, dest="execution_ids")
    _filter_options(verb, by_reason=by_reason)
    verb.add("--yes", "act on all that fit the filter without asking")


def _event_options(verb: Parser) -> None:
    """Which part of the log of events is printed."""
    verb.add("--follow", "go on until interrupted; without a cursor, from now on")
    verb.add("--cursor CURSOR", "continue behind the event that had this cursor")
    verb.add("--execution ID", "only this execution", values.execution_id)
    verb.add("--everywhere", "all namespaces, not only this one")


def _page_options(verb: Parser) -> None:
    verb.add("--limit N", "how many at most (50)", values.positive, default=50)
    verb.add("--cursor CURSOR", "continue behind a list that said there is more")
