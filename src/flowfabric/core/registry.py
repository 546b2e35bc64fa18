"""The registry that maps each command type to its rule.

A *rule* is the function that executes a command, and ``@rule`` registers it. A command's *subject* is its
main record, which is loaded first and stores the last request id and outcome for deduplication.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, get_args

import msgspec

from flowfabric.contracts.base import Command
from flowfabric.core.records import Execution, Key, decoder_of
lazy from flowfabric.core.work import Work


class Latest(NamedTuple):
    """The records of several kinds with the identity ``<scope>/<member>`` of an index scope's last row."""

    index_name: str
    scope: str
    kinds: tuple[str, ...]


class Rule(msgspec.Struct, kw_only=True):
    """A command type and the function that executes it, as registered by the ``rule`` decorator."""

    name: str
    command_type: type[Command[Any]]
    result_type: Any
    decide: Callable[[Work, Any], Any]
    subject: Callable[[Any], Key | None]
    reads: Callable[[Any], tuple[Key, ...]]
    creates: Callable[[Any], tuple[Key, ...]]
    latest: Callable[[Any], Latest] | None
    is_query: bool
    is_trusted: bool
    compact: Callable[[Any], Any]
    expand: Callable[[Work, Any, Any], Any]

    def first_reads(self, command: Command[Any]) -> tuple[Key, ...]:
        """Return the keys of the records that a command always reads, starting with its main record."""
        subject = self.subject(command)
        return self.reads(command) if subject is None else (subject, *self.reads(command))

    @property
    def outcome_decoder(self) -> msgspec.msgpack.Decoder[Any]:
        """The decoder for this rule's stored outcomes."""
        return decoder_of(self.result_type)


RULES: Final[dict[type[Command[Any]], Rule]] = {}

NOT_IDEMPOTENT: Final[set[str]] = set()
"""The names of the commands whose rules are registered with ``idempotent=False``."""


def result_type_of(command_type: type[Command[Any]]) -> Any:
    """Return the ``Result`` type of a command declared as ``class SomeArgs(Command[Result])``."""
    for base in command_type.__orig_bases__:  # type: ignore[attr-defined]
        arguments = get_args(base)
        if arguments:
            return arguments[0]
    raise TypeError(f"{command_type.__name__} has no result type; declare it as class X(Command[Result])")


def execution_subject(command: Any) -> Key:
    """Return the key of the execution that a command refers to, which is its main record by default."""
    return f"{Execution.KIND}/{command.execution_id}"


def no_subject(command: Any) -> None:
    """Return None, for a command that needs no record in which to store its outcome.

    This applies to queries and to commands that are inherently idempotent.
    """


def no_reads(command: Any) -> tuple[Key, ...]:
    """Return no keys. This is for rules that need only the command's main record to be prefetched."""
    return ()


def _no_compaction[R](outcome: R) -> R:
    """Return the outcome unchanged. This is the default for ``compact``."""
    return outcome


def _no_expansion[R](work: Work, command: Any, outcome: R) -> R:
    """Return the stored outcome unchanged. This is the default for ``expand``."""
    return outcome


def rule[C: Command[Any], R](
    command_type: type[C],
    *,
    subject: Callable[[C], Key | None] = execution_subject,
    reads: Callable[[C], tuple[Key, ...]] = no_reads,
    creates: Callable[[C], tuple[Key, ...]] = no_reads,
    latest: Callable[[C], Latest] | None = None,
    query: bool = False,
    trusted: bool = False,
    idempotent: bool = True,
    compact: Callable[[Any], Any] = _no_compaction,
    expand: Callable[[Work, C, Any], Any] = _no_expansion,
) -> Callable[[Callable[[Work, C], R]], Callable[[Work, C], R]]:
    """Register the decorated function as the rule for ``command_type``.

    Args:
        command_type: the command type that the rule executes.
        subject: returns the key of the command's main record. Whenever the rule changes that record, the
            record stores the request id and outcome.
        reads: returns the keys that the rule always reads, so that they are loaded together.
        creates: returns the keys of records that the rule creates and that rarely exist already. They are
            assumed to be absent and are not loaded, unless a commit proves otherwise.
        latest: names records that the rule usually reads, but whose keys only the main record holds. A store
            may load them together with that record.
        query: True if the rule is read-only, so that its reply need not wait for a commit.
        trusted: True if only the engine builds the command, from the fields of a validated command. It is
            then not validated again.
        idempotent: False if the command would be applied twice when it is resent after another command has
            changed the record. The record then stores its outcome for a while, alongside later outcomes.
        compact: removes data that is already stored elsewhere from an outcome, before the outcome is stored.
        expand: restores a compacted outcome when the request is repeated.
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
            latest=latest,
            is_query=query,
            is_trusted=trusted,
            compact=compact,
            expand=expand,
        )
        if not idempotent:
            NOT_IDEMPOTENT.add(command_type.__name__)
        return decide

    return register
