"""The operator log: an audit trail of operator actions, with their actor, target and previous value.

Each action is an event of the ``operator`` family, committed together with the change itself, so the log and
the state always agree. A repeated request returns its stored result without acting again, so it adds no
second entry.

The routine work of background duties is not logged, because it only executes earlier instructions.
"""

from typing import Any

import msgspec

from flowfabric import errors
from flowfabric.contracts.events import ExportLogged, LogExportArgs
from flowfabric.core.commands import ActLogged, LogActArgs
from flowfabric.core.events import Event, Family
from flowfabric.core.records import Execution, Flow
from flowfabric.core.registry import no_subject, rule
lazy from flowfabric.core.work import Work
lazy from flowfabric.util.redaction import mask


def log_action(
    work: Work,
    name: str,
    /,
    *,
    execution: Execution | None = None,
    flow: Flow | None = None,
    namespace: str | None = None,
    **details: str | int | None,
) -> None:
    """Log an operator action on an execution, a flow or a namespace ("" for all namespaces).

    ``name`` is in the past tense. ``details`` holds ``old``, ``new``, ``reason`` and any fields that identify
    the target. Values that are None or empty are omitted. If the command is part of a bulk action, the entry
    has its ``bulk_id``.
    """
    subject = execution if execution is not None else flow
    event_namespace = namespace if subject is None else subject.namespace
    assert event_namespace is not None, "expected a run, a flow or a namespace for the log entry"
    # str() converts enum members to plain strings, because stores cannot encode enums.
    fields = {
        key: str(value) if isinstance(value, str) else value
        for key, value in {"bulk_id": work.envelope.bulk_id, **details}.items()
        if value not in (None, "")
    }
    work.publish(
        Event(
            family=Family.OPERATOR,
            name=name,
            namespace=event_namespace,
            execution_id="" if execution is None else execution.execution_id,
            at_ms=work.now,
            flow_id=None if subject is None else subject.flow_id,
            data={"actor": work.envelope.actor, **fields},
            tags={} if execution is None else execution.tags,
        )
    )


@rule(LogActArgs, subject=no_subject)
def log_engine_act(work: Work, args: LogActArgs) -> ActLogged:
    """Log an operator action that spans several commits."""
    details: dict[str, Any] = {**args.told}
    log_action(work, args.act, namespace=args.namespace, **details)
    return ActLogged()


@rule(LogExportArgs, subject=no_subject)
def log_export(work: Work, args: LogExportArgs) -> ExportLogged:
    """Log an export in the caller's namespace, or else for all namespaces.

    Raises:
        InvalidInput: the filter is invalid.
    """
    criteria = args.filter.at(work.now)
    # The text of `contains` is part of a run's data, which this log would outlive.
    criteria = msgspec.structs.replace(
        criteria, contains=criteria.contains and "***", reason=criteria.reason and mask(criteria.reason)
    )
    shown = msgspec.json.encode(criteria).decode()
    log_action(work, "exported", namespace=work.envelope.namespace or "", filter=shown, format=args.format)
    return ExportLogged()


def format_amounts(values: dict[str, int]) -> str:
    """Format a mapping as ``name=value`` pairs, sorted by name.

    >>> format_amounts({"tokens": 5, "cents": 7})
    'cents=7 tokens=5'
    """
    return " ".join(f"{name}={values[name]}" for name in sorted(values))


def creation_denied(resource: str, name: str) -> errors.Unauthorized:
    """Build the error for a caller who declares a missing resource, but is not allowed to create it."""
    return errors.Unauthorized(
        f"There is no {resource} {name!r} yet, and a token with the submit role cannot create one. "
        "First start a worker that declares it, or use a token with the operator role."
    )
