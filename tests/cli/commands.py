"""Every command of the command line, for the tests of rules that hold for all of them."""

import shlex

from flowfabric.cli.base_parser import ActionParser
from flowfabric.cli.parser import build_parser
from flowfabric.cli.reference import verb_parsers


def _parsers(parser, words=()):
    for name, verb in verb_parsers(parser).items():
        if isinstance(verb, ActionParser):
            yield from ((f"{name} {action}", verb.help_parser(action)) for action in verb.specs)
        else:
            yield " ".join((*words, name)), verb
            yield from _parsers(verb, (name,))


PARSERS = dict(_parsers(build_parser()))
"""The parser that renders each command's help."""

ARGUMENTS = {
    **dict.fromkeys(PARSERS, ""),
    **dict.fromkeys(("show", "steps", "logs", "explain", "tail", "approve", "refuse", "token"), "{run}"),
    **dict.fromkeys(("cancel", "replay", "pause", "unpause", "run-now", "waive", "delete"), "{run}"),
    **dict.fromkeys(("dev", "worker", "check", "sweep-blobs"), "{app}"),
    **{f"budget {action}": "llm" for action in ("create", "show", "top", "remove-overrides", "reset")},
    **{f"quota {action}": "mail" for action in ("create", "show", "remove-overrides")},
    **{f"flow {action}": "{flow}" for action in ("show", "members", "cancel", "delete")},
    **{f"lane {action}": "default" for action in ("pause", "resume", "drain", "disable")},
    **{f"declarations {action}": "order" for action in ("show", "delete")},
    **{
        f"schedule {action}": "nightly"
        for action in ("show", "remove-overrides", "pause", "resume", "trigger", "delete")
    },
    "debug": "{app} {run}",
    "submit": "order",
    "lock": "door",
    "completion": "bash",
    "cost": "--by customer",
    "fork": "{run} charge",
    "approvals revoke": "{run} approval ana",
    "signal": "{run} paid",
    **dict.fromkeys(("link", "ask", "note"), "{run} paid"),
    "budget hold": "llm --for 30s",
    "budget limit": "llm --hard tokens=5",
    "quota limit": "mail --requests 5",
    "flow submit": "flow.json",
    "workers dead": "worker-1",
    "schedule create": "nightly order --every 1h",
    "schedule change": "nightly --every 2h",
    "schedule backfill": "nightly 2025-01-01 2025-01-02",
    "schedule next": "@daily",
    "backup": "copy.db",
    "copy": "sqlite:///moved.db",
    "new-token": "ana --role read",
}
"""The arguments that each command needs."""

NOBODY = "{fp:7}:01997b3e-0000-7000-8000-000000000000"


def words_of(command, run=NOBODY, flow=NOBODY[7:], app="app:ff"):
    """Return a complete command line. ``run`` may be several words, such as ``--key order-1``."""
    return shlex.split(f"{command} {ARGUMENTS[command].format(run=run, flow=flow, app=app)}")


def options_of(parser):
    """Return a parser's options by flag."""
    return {flag: action for action in parser._actions for flag in action.option_strings}


def commands(parser=None, words=()):
    """Yield every command of the command line, and whether it declares that it writes to the store."""
    for name, verb in verb_parsers(parser or build_parser()).items():
        if isinstance(verb, ActionParser):
            yield from ((f"{name} {action}", spec.writes) for action, spec in verb.specs.items())
        else:
            yield " ".join((*words, name)), verb.get_default("writes")
            yield from commands(verb, (name,))
