"""The rules of the handlers' contract, as messages cite them. ``docs/contract.md`` has the same titles."""

from enum import Enum
from typing import Final

RESTORE_TYPE: Final = "Deploy a type that also accepts the stored value"


class Rule(Enum):
    """A rule's number and title."""

    DETERMINISM = 1, "Between steps, use only the input and the results of calls"
    NAMES = 2, "Keep names and types while runs are unfinished, or raise the version"
    ARGUMENTS = 3, "Pass what a step works on as plain arguments"
    RETRIES = 4, "Retry the step that can fail"
    TASKS = 5, "Start a run's tasks in a group"
    CLEANUP = 6, "Register clean-up next to its step"

    def cited(self, problem: str, remedy: str) -> str:
        """Return a message without a final period, from a problem that names the call, and its remedy."""
        return f"{problem.removesuffix('.')}. {self.advice(remedy)}"

    def advice(self, remedy: str) -> str:
        """Return a remedy, followed by this rule."""
        number, title = self.value
        return f"{remedy}. Rule {number} of the contract: {title}"


def type_misfit(problem: str) -> str:
    """Return the message for a stored value that the code's type rejects."""
    return Rule.NAMES.cited(problem, RESTORE_TYPE)


def drift_message(call: str, count: int) -> str:
    """Return the message for ``count`` calls that have drifted, of which ``call`` is the first."""
    others = f" ({count:,} calls differ in all)" if count > 1 else ""
    return Rule.DETERMINISM.cited(
        f"unchanged code gives {call} other arguments than it was recorded with{others}",
        "Read clocks, random numbers and settings in steps, and sort sets",
    )


def shown_call(name: str, ordinal: int) -> str:
    """Return a call's name as messages quote it.

    >>> shown_call("send", 0), shown_call("send", 2)
    ("'send'", "'send' (use 3)")
    """
    return f"{name!r} (use {ordinal + 1})" if ordinal else repr(name)
