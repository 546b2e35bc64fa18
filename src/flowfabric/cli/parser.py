"""The whole command line: every verb, its arguments, and the function that carries it out.

Nothing heavy is imported here, so ``--help`` is quick.
"""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING, Any, Final, NoReturn

from flowfabric.cli import values
from flowfabric.cli.exits import EXIT_CODES, USAGE
from flowfabric.cli.options import CheckedOption, misplaced_option
from flowfabric.util import constants

if TYPE_CHECKING:
    from collections.abc import Sequence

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


class Parser(argparse.ArgumentParser):
    """A parser that says what is wrong in one line, and takes no empty text for a value."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.register("type", None, values.filled)

    def add(self, usage: str, meaning: str, read: Any = None, **options: Any) -> argparse.Action:
        """Add an argument as a usage line spells it. ``read`` turns its text into a value.

        Options are ``--flag``, ``--option VALUE`` or ``--repeated VALUE...``; positional arguments are
        ``NAME``, ``[OPTIONAL]`` or ``[ANY...]``.
        """
        flag, _, value = usage.rpartition(" ")
        if value.startswith("--"):
            if "action" not in options:
                options = {"action": CheckedOption, "nargs": 0, "const": True, "default": False, **options}
            return self.add_argument(value, help=meaning, **options)
        if flag:
            options.setdefault("action", CheckedOption)
        if value.startswith("["):
            options["nargs"] = "*" if "..." in value else "?"
        elif "..." in value:
            options.update(default=[])
        value = value.strip("[].")
        name = flag or options.pop("dest", value.lower())
        return self.add_argument(name, metavar=value, type=read, help=meaning, **options)

    def error(self, message: str) -> NoReturn:
        """Say what is wrong and where to read more, and leave."""
        from flowfabric.util.escapes import escape_line

        print(f"error: {escape_line(message)}. See '{self.prog} --help'. [usage]", file=sys.stderr)
        raise SystemExit(USAGE)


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
        title="verbs", dest="verb", metavar="VERB", required=True, parser_class=Parser
    )
    verbs.type = str  # it also gets what follows the verb, which its own parser judges
    _running_verbs(verbs)
    _reading_verbs(verbs)
    _operating_verbs(verbs)
    _signal_verbs(verbs)
    _limit_verbs(verbs)
    _resource_verbs(verbs)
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
    acts = verb.add_subparsers(
        metavar="[ACT]", parser_class=Parser, help="revoke ID NAME PERSON [--reason TEXT]"
    )
    summary = "take a person out of an approval, with answer and link"
    verb = _verb(acts, "revoke", summary, "signals:revoke")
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


def _limit_verbs(verbs: Any) -> None:
    summary = "create, list, show, limit or reset budgets; see who spends"
    verb = _verb(verbs, "budget", summary, "budgets:manage_budget")
    _actions(verb, "create", "list", "show", "top", "limit", "remove-overrides", "reset")
    # As [NAME], a name behind an option would be refused.
    verb.add("NAME", "the budget's name or id; none for list").required = False
    verb.add("--reason TEXT", "limit, remove-overrides: why, for the record", str, default="")
    verb.add("--setting NAME...", "remove-overrides: only this one, such as hard.tokens; may be repeated")
    verb.add("--dimension NAME", "top: what to rank by (the one nearest to its hard limit)")
    verb.add("--limit N", "top: how many spenders (10)", values.positive, default=10)
    for kind, meaning in (("hard", "may not be passed"), ("soft", "is told of when passed")):
        verb.add(
            f"--{kind} NAME=NUMBER...", f"a limit that {meaning}; 0 for none; may be repeated", values.amount
        )
    verb.add(
        "--on-hard-limit WORD",
        "what a refused report does to attached work: deny, pause or cancel (deny)",
        choices=constants.HARD_LIMIT_POLICIES,
        default="deny",
    )
    verb.add("--advisory", "count and tell, refuse nothing")
    verb.add("--reset-every TIME", "how long a period is (for ever)", values.duration_ms)

    verb = _verb(verbs, "quota", "create, list, show or limit quota policies", "budgets:manage_quota")
    _actions(verb, "create", "list", "show", "limit", "remove-overrides")
    verb.add("NAME", "the quota policy's name or id; none for list").required = False
    verb.add("--per TIME", "the sliding window (create: 1m)", values.duration_ms, default=60_000)
    verb.add("--requests N", "claims in one window; 0 for no limit (create: 0)", values.whole, default=0)
    verb.add("--concurrent N", "how many run at once; 0 for no limit (create: 0)", values.whole, default=0)
    verb.add("--setting NAME...", "remove-overrides: only window_seconds, max_requests or max_concurrent")
    verb.add("--reason TEXT", "limit, remove-overrides: why, for the record", str, default="")


def _resource_verbs(verbs: Any) -> None:
    verb = _verb(verbs, "flow", "submit, list, show or cancel flows", "flows:manage_flows")
    _actions(verb, "submit", "list", "show", "members", "cancel")
    verb.add("[SUBJECT]", "the file to submit (- for standard input), or the id")
    verb.add("--idempotency-key KEY", "submitting again with this key finds the first flow")
    _page_options(verb)
    verb.add("--reason TEXT", "why, for the record", default="cancelled by an operator")
    verb.add(
        "--policy POLICY",
        "which members to cancel: cancel_all, cancel_pending or cancel_flow_only (cancel_all)",
        choices=constants.FLOW_CANCELLATION_POLICIES,
        default="cancel_all",
    )

    summary = "list lanes, pause, resume, drain or disable some, or say which share a partition"
    verb = _verb(verbs, "lane", summary, "lanes:manage_lanes")
    verb.add(
        "ACTION",
        "list; pause: give no work to workers; drain: take no new work; disable: neither; "
        "resume: both again; collisions: say which share a partition when ids are minted beside their lane",
        choices=("list", "pause", "resume", "drain", "disable", "collisions"),
    )
    verb.add("[NAME...]", "the lanes to act on; collisions: all that there are", dest="lanes")
    verb.add("--reason TEXT", "why, for the record and for those who wait", str, default="")
    verb.add("--limit N", "how many to list at most (100)", values.positive, default=100)
    verb.add("--cursor NAME", "list the lanes behind this one")
    verb.add(
        "--partitions N",
        "collisions: among how many partitions (256)",
        values.positive,
        default=constants.FLOW_PARTITIONS,
    )

    summary = "list workers, or take the work of a dead one away"
    verb = _verb(verbs, "workers", summary, "workers:manage_workers")
    verb.add("ACTION", "list, or dead to mark one as dead", choices=("list", "dead"))
    verb.add("[INSTANCE]", "the instance id of the dead worker, as list shows it")
    verb.add("--lane NAME", "list only workers that claim from this lane")
    _page_options(verb)
    verb.add("--reason TEXT", "why it is dead, for the record", default="marked by an operator")

    summary = "list or show what workers have published about their handlers, or delete that for a kind"
    verb = _verb(verbs, "declarations", summary, "declarations:manage_declarations")
    _actions(verb, "list", "show", "delete")
    verb.add("[KIND]", "the execution kind: a handler's name")
    verb.add("--reason TEXT", "delete: why, for the record", str, default="")

    summary = "create, show and operate schedules, or say when a cron expression runs"
    verb = _verb(verbs, "schedule", summary, "schedules:manage_schedules")
    changes = ("create", "change", "remove-overrides", "pause", "resume", "trigger", "backfill", "delete")
    _actions(verb, "list", "show", *changes, "next")
    verb.add("[NAME]", "the schedule; next: a cron expression, which needs no store")
    verb.add("[KIND/START]", "create: what to submit; backfill: from when (ISO 8601)", dest="first")
    verb.add("[INPUT/END]", "create: JSON, @file or - (null); backfill: until (now)", dest="second")
    verb.add("--cron EXPRESSION", "when it runs: five fields, or a word such as @daily")
    verb.add("--tz ZONE", "the zone of the expression (UTC; change: as it is)")
    verb.add("--every TIME", "when it runs: a period", values.duration_ms)
    verb.add("--overlap WORD", "skip, queue, cancel or allow (skip; change: as it is)", default="skip")
    verb.add(
        "--catch-up WORD", "missed times: latest, none or all (latest; change: as it is)", default="latest"
    )
    verb.add(
        "--jitter TIME", "begin up to so much later (0; change: as it is)", values.duration_ms, default=0
    )
    verb.add("--setting NAME...", "remove-overrides: only when, overlap, catch_up or jitter_ms")
    verb.add("--lane NAME", "where its runs wait for a worker (the handler's lane)")
    verb.add("--priority N", "of its runs, 0 to 9000 (the handler's)", int)
    verb.add("--quota-key KEY", "the quota key of its runs")
    verb.add("--tag KEY=VALUE...", "a label of its runs", values.tag)
    verb.add("--reason TEXT", "why, for the record", str, default="")
    verb.add("--after INSTANT", "next: from when on, in ISO 8601 with a zone (now)")
    verb.add("--count N", "next: how many times (5)", values.positive, default=5)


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

    summary = "list, seed or rotate the keys that sign waitpoint tokens"
    verb = _verb(verbs, "keys", summary, "keyring:manage_keys")
    _actions(verb, "list", "seed", "rotate")
    verb.add("--kid NAME", "the new key's id (k1 for the first, else a new name)")
    verb.add(
        "--grace TIME",
        "old tokens stay valid so long (1d)",
        values.duration_ms,
        default=constants.DEFAULT_HMAC_GRACE_MS,
    )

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


def _verb(verbs: Any, name: str, summary: str, carried_out_by: str) -> Parser:
    parser: Parser = verbs.add_parser(
        name,
        help=summary,
        description=summary[:1].upper() + summary[1:] + ".",
        parents=[_common_options()],
        allow_abbrev=False,
    )
    parser.set_defaults(carried_out_by=f"flowfabric.cli.verbs.{carried_out_by}")
    return parser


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


def _actions(verb: Parser, *actions: str) -> None:
    verb.add("ACTION", f"{', '.join(actions[:-1])} or {actions[-1]}", choices=actions)


def _page_options(verb: Parser) -> None:
    verb.add("--limit N", "how many at most (50)", values.positive, default=50)
    verb.add("--cursor CURSOR", "continue behind a list that said there is more")
