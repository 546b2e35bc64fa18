"""A run's tenant, which is stored as a tag.

The submitter resolves the tenant, so inheriting it needs no load. The tag cannot be edited, because a running
handler and its children would keep the old tenant.
"""

from collections.abc import Mapping
from typing import Final
from uuid import UUID

from flowfabric.contracts.ids import Name, plain_text
from flowfabric.contracts.limits import NAME_CHARS_MAX, TAGS_MAX
from flowfabric.errors import InvalidInput
from flowfabric.util.arguments import refusal, require

TENANT_TAG: Final = "flowfabric.tenant"
"""The tag that names a run's tenant. It does not count towards the limit of tags."""


def tenant_of(tags: Mapping[str, str]) -> str | None:
    """Return the tenant of a run with these tags, or None if it has none."""
    return tags.get(TENANT_TAG) or None


def tenant_name(value: object) -> str | None:
    """Return the text of a ``tenant`` option.

    >>> tenant_name("acme"), tenant_name(7), tenant_name(None)
    ('acme', '7', None)

    Raises:
        InvalidInput: the value is not None, a valid name, an int or a UUID.
    """
    if value is None:
        return None
    if not isinstance(value, (str, int, UUID)) or isinstance(value, bool):
        raise refusal("tenant", value, "a str, an int or a UUID, such as a customer's id")
    name = plain_text(value) if isinstance(value, str) else str(value)
    require(name, Name, "tenant", f"1 to {NAME_CHARS_MAX} characters without control characters")
    return name


def count_tags(tags: Mapping[str, str]) -> int:
    """Return the number of tags that count towards the limit: all but the tenant."""
    return len(tags) - (TENANT_TAG in tags)


def require_run_tags(tags: Mapping[str, str]) -> None:
    """Raise ``InvalidInput`` if a submission has too many tags, or an invalid tenant among them."""
    if count_tags(tags) > TAGS_MAX:
        raise InvalidInput(field="tags", value=count_tags(tags), rule=f"at most {TAGS_MAX} tags")
    tenant_name(tags.get(TENANT_TAG))


def tags_to_match(tags: Mapping[str, str], tenant: object) -> dict[str, str]:
    """Return the tags of a filter that also selects by tenant, unless ``tenant`` is None.

    Raises:
        InvalidInput: the tenant is invalid, or ``tags`` name another. Dropping either would select too much.
    """
    if (name := tenant_name(tenant)) is None:
        return dict(tags)
    if tags.get(TENANT_TAG, name) != name:
        raise refusal("tenant", name, f"the same as the tag {TENANT_TAG}, because a run has one tenant")
    return {**tags, TENANT_TAG: name}


def taken_by_other_tenant(name: str) -> str:
    """Return the message that refuses a key, id or name of another tenant. It does not name that tenant."""
    return (
        f"The {name} belongs to a submission with another tenant, and having no tenant counts as one. Give "
        f'each tenant its own {name}, or share the work by naming one tenant for it, as in tenant="shared".'
    )
