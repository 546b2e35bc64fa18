"""Validation of the namespace and id of a new budget or quota policy.

The id of a named budget or policy, and of a quota key, is a version 5 UUID that any caller can compute. A
namespace may therefore obtain such an id only from one of its own names, so that it cannot occupy an id that
another namespace will need.
"""

from typing import Final

from flowfabric import errors
from flowfabric.contracts.ids import DEFAULT_NAMESPACE
lazy from flowfabric.core.work import Work

_VERSION_DIGIT: Final = 14


def owner_of(work: Work, namespace: str | None) -> str:
    """Return the namespace for a new record. It defaults to the caller's, then to the default namespace.

    Raises:
        InvalidInput: the caller is restricted to a different namespace.
    """
    owner = namespace or work.envelope.namespace or DEFAULT_NAMESPACE
    work.require_namespace(owner)
    return owner


def require_unreserved(work: Work, namespace: str | None, name: str, field: str, new_id: str) -> None:
    """Reject an id that could be derived from a name in another namespace.

    An unrestricted caller that specifies no namespace may choose any id, as the contracts allow.

    Raises:
        InvalidInput: ``new_id`` is a version 5 UUID that was not derived from ``name``.
    """
    if name in ("", new_id) and new_id[_VERSION_DIGIT] == "5" and (namespace or work.envelope.namespace):
        rule = "not a version 5 uuid, which is reserved for names; give a name, or use a random uuid"
        raise errors.InvalidInput(field=field, value=new_id, rule=rule, rule_is="condition")
