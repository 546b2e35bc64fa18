"""Asking before a subcommand changes many executions, or deletes any."""

import sys

from flowfabric.cli.output import print_note


def is_interactive() -> bool:
    """Return whether standard input is a terminal."""
    return sys.stdin is not None and sys.stdin.isatty()


def is_confirmed(summary: str, question: str) -> bool:
    """Ask a question on the terminal. Without a terminal, print how to go ahead and return False."""
    if not is_interactive():
        print_note(
            f"{summary} Standard input is not a terminal, so nothing was changed. Add --yes to go ahead."
        )
        return False
    print(f"{summary} {question} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def counted(count: int) -> str:
    """Return a number of executions in words."""
    return "1 run" if count == 1 else f"{count} runs"
