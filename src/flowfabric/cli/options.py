"""Options that the command line would otherwise drop silently: repeated ones, and those of another action."""

from __future__ import annotations

import argparse
from typing import Any, Final

_PAGE: Final = ("--limit", "--cursor")
_TIMING: Final = ("--cron", "--tz", "--every", "--overlap", "--catch-up", "--jitter")
_LIMITS: Final = ("--hard", "--soft")

OPTIONS_OF_ACTIONS: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "budget": {
        "create": (*_LIMITS, "--on-hard-limit", "--advisory", "--reset-every"),
        "limit": (*_LIMITS, "--reason"),
        "remove-overrides": ("--setting", "--reason"),
        "top": ("--dimension", "--limit"),
        **dict.fromkeys(("list", "show"), ()),
    },
    "flow": {
        "submit": ("--idempotency-key",),
        "cancel": ("--reason", "--policy"),
        "show": (),
        **dict.fromkeys(("list", "members"), _PAGE),
    },
    "keys": {"list": (), "seed": ("--kid",), "rotate": ("--kid", "--grace")},
    "lane": {
        "list": _PAGE,
        "collisions": ("--partitions",),
        **dict.fromkeys(("pause", "resume", "drain", "disable"), ("--reason",)),
    },
    "quota": {
        "create": ("--per", "--requests", "--concurrent"),
        "limit": ("--per", "--requests", "--concurrent", "--reason"),
        "remove-overrides": ("--setting", "--reason"),
        **dict.fromkeys(("list", "show"), ()),
    },
    "schedule": {
        "create": (*_TIMING, "--lane", "--priority", "--quota-key", "--tag"),
        "change": (*_TIMING, "--reason"),
        "remove-overrides": ("--setting", "--reason"),
        "next": ("--tz", "--jitter", "--after", "--count"),
        **dict.fromkeys(("pause", "resume", "trigger", "backfill", "delete"), ("--reason",)),
        **dict.fromkeys(("list", "show"), ()),
    },
    "workers": {"list": ("--lane", *_PAGE), "dead": ("--reason",)},
}
"""The options that each action of a verb reads. An action or option that is not named here is not checked."""


class CheckedOption(argparse.Action):
    """Stores an option, and refuses a second, different value for it or for one of its keys."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        """Take the value of one occurrence."""
        given = vars(namespace).setdefault("options_given", set())
        before = getattr(namespace, self.dest)
        if self.nargs == 0:
            values = self.const
        elif isinstance(self.default, list):
            if isinstance(values, tuple) and dict(before).get(values[0], values[1]) != values[1]:
                parser.error(f"{option_string} has two values for {values[0]!r}. Give each key once")
            values = [*before, values]
        elif option_string in given and before != values:
            parser.error(f"{option_string} is given twice, and takes one value. Give it once")
        given.add(option_string)
        setattr(namespace, self.dest, values)


def misplaced_option(arguments: argparse.Namespace) -> str | None:
    """Return a complaint if an option belongs to another action of the verb."""
    actions, action = OPTIONS_OF_ACTIONS.get(arguments.verb, {}), getattr(arguments, "action", "")
    if action not in actions:
        return None
    for option in sorted(getattr(arguments, "options_given", set()) - set(actions[action])):
        if owners := [name for name, options in actions.items() if option in options]:
            return f"'{arguments.verb} {action}' does not take {option}, which is for {', '.join(owners)}"
    return None
