"""The namespace and the id of a new budget or quota policy.

The id of a named one, and that of a quota key, is a version 5 uuid that anybody can compute. So a namespace
gets such an id only through a name of its own, and cannot take one that another namespace will need.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from flowfabric import errors
from flowfabric.contracts.ids import DEFAULT_NAMESPACE

if TYPE_CHECKING:
    from flowfabric.core.work import Work

_VERSION_DIGIT: Final = 14


def owner_of(work: Work, namespace: str | None) -> str:
    """The namespace that a new record belongs to.

    Raises:
        InvalidInput: it is not the caller's.
    """
    found = namespace or work.envelope.namespace or DEFAULT_NAMESPACE
    work.require_namespace(found)
    return found


def require_unreserved(work: Work, namespace: str | None, name: str, field: str, new_id: str) -> None:
    """Refuse an id that may be that of another namespace's name.

    An unrestricted caller who names no namespace may choose any id, as the contracts allow.

    Raises:
        InvalidInput: it is a version 5 uuid, and was not made from ``name``.
    """
    if name in ("", new_id) and new_id[_VERSION_DIGIT] == "5" and (namespace or work.envelope.namespace):
        rule = "not a version 5 uuid, which is reserved for names; give a name, or use a random uuid"
        raise errors.InvalidInput(field=field, value=new_id, rule=rule)
