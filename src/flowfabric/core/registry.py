"""Which rule answers which command.

``@rule`` binds a command type to the function that decides it. ``subject`` names the record that
the command is about: it is loaded first, and it remembers the last request and its outcome.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar, get_args

import msgspec

from flowfabric.contracts.base import Command
from flowfabric.core.records import Execution, Key, decoder_of

if TYPE_CHECKING:
    from flowfabric.core.work import Work

C = TypeVar("C", bound=Command[Any])
R = TypeVar("R")


class Rule(msgspec.Struct, kw_only=True):
    """A command type with the function that decides it; see ``rule``."""

    name: str
    command_type: type[Command[Any]]
    result_type: Any
    decide: Callable[[Work, Any], Any]
    subject: Callable[[Any], Key | None]
    reads: Callable[[Any], tuple[Key, ...]]
    creates: Callable[[Any], tuple[Key, ...]]
    is_query: bool
    compact: Callable[[Any], Any]
    expand: Callable[[Work, Any, Any], Any]

    def first_reads(self, command: Command[Any]) -> tuple[Key, ...]:
        """The records that a command is sure to read, its subject first."""
        subject = self.subject(command)
        return self.reads(command) if subject is None else (subject, *self.reads(command))

    @property
    def outcome_decoder(self) -> msgspec.msgpack.Decoder[Any]:
        """What reads an outcome that was remembered."""
        return decoder_of(self.result_type)


RULES: Final[dict[type[Command[Any]], Rule]] = {}

NOT_IDEMPOTENT: Final[set[str]] = set()
"""The names of the commands whose rules are registered with ``idempotent=False``."""


def result_type_of(command_type: type[Command[Any]]) -> Any:
    """The ``Result`` in ``class SomeArgs(Command[Result])``."""
    for base in command_type.__orig_bases__:  # type: ignore[attr-defined]
        arguments = get_args(base)
        if arguments:
            return arguments[0]
    raise TypeError(f"{command_type.__name__} does not name its result: class X(Command[Result])")


def execution_subject(command: Any) -> Key:
    """The subject of every command that names one execution."""
    return f"{Execution.KIND}/{command.execution_id}"


def no_subject(command: Any) -> None:
    """For queries, and for commands that are idempotent by themselves."""


def no_reads(command: Any) -> tuple[Key, ...]:
    """Nothing to load besides the subject."""
    return ()


def whole(outcome: R) -> R:
    """The outcome as it is."""
    return outcome


def as_remembered(work: Work, command: Any, outcome: R) -> R:
    """The outcome as it was remembered."""
    return outcome


def rule(
    command_type: type[C],
    *,
    subject: Callable[[C], Key | None] = execution_subject,
    reads: Callable[[C], tuple[Key, ...]] = no_reads,
    creates: Callable[[C], tuple[Key, ...]] = no_reads,
    query: bool = False,
    idempotent: bool = True,
    compact: Callable[[Any], Any] = whole,
    expand: Callable[[Work, C, Any], Any] = as_remembered,
) -> Callable[[Callable[[Work, C], R]], Callable[[Work, C], R]]:
    """Register the decorated function as the rule of ``command_type``.

    Args:
        command_type: the command it decides.
        subject: the key of the record the command is about. It keeps the last request id and
            outcome whenever the rule changes it.
        reads: keys that the rule is sure to read, so that they are loaded together.
        creates: keys of records that it creates, and that are hardly ever there before. They are taken
            as absent and not loaded, until a commit finds out otherwise.
        query: True if the rule never changes anything, so that it need not wait for a commit.
        idempotent: False if the command has an effect again when it is repeated after another one.
            Then its answer is kept for some time beside those of later commands.
        compact: takes out of an outcome what is on record anyway, before the outcome is remembered.
        expand: puts it back when the request is repeated.
    """

    def register(decide: Callable[[Work, C], R]) -> Callable[[Work, C], R]:
        assert command_type not in RULES, f"{command_type.__name__} already has a rule"
        RULES[command_type] = Rule(
            name=command_type.__name__,
            command_type=command_type,
            result_type=result_type_of(command_type),
            decide=decide,
            subject=subject,
            reads=reads,
            creates=creates,
            is_query=query,
            compact=compact,
            expand=expand,
        )
        if not idempotent:
            NOT_IDEMPOTENT.add(command_type.__name__)
        return decide

    return register
