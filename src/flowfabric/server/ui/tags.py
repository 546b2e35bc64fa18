"""Tags in the addresses of lists, where each ``tag`` parameter holds one ``key=value``."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from flowfabric import errors
from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.ids import parse_execution_id
from flowfabric.contracts.tags import ENGINE_TAG_PREFIX
from flowfabric.contracts.tenants import TENANT_TAG, tenant_of
from flowfabric.server.problems import refused


def required_tags(parameters: Sequence[str]) -> dict[str, str]:
    """Return the tags that distinct ``tag`` parameters require.

    Raises:
        Refused: a key has two values. Dropping either would select more runs than were asked for.
    """
    tags: dict[str, str] = {}
    for parameter in parameters:
        key, _, value = parameter.partition("=")
        if tags.setdefault(key, value) != value:
            raise refused(400, f"A run has one value for the tag {key[:64]!r}. Give each tag only once.")
    return tags


def with_tag(parameters: Sequence[str], key: str, value: str) -> list[str]:
    """Return the ``tag`` parameters with one more tag, which replaces any other value of its key."""
    return [*(other for other in parameters if other.partition("=")[0] != key), f"{key}={value}"]


def shown_tags(tags: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the tags for a row of a list: the user's first, and none for a trace."""
    shown = [tag for tag in plain_tags(tags).items() if tag[0] not in TRACE_TAGS.values()]
    return sorted(shown, key=lambda tag: (tag[0].startswith(ENGINE_TAG_PREFIX), tag))


def original_of(tags: Mapping[str, str]) -> str | None:
    """Return the id of the run of which a run with these tags is a fork, or None."""
    with suppress(errors.InvalidInput):  # A submitter may set any tag.
        return parse_execution_id(tags.get(FORKED_FROM_TAG, ""))
    return None


def plain_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Return the tags except the tenant and a fork's origin, which have links of their own."""
    linked = {TENANT_TAG: tenant_of(tags), FORKED_FROM_TAG: original_of(tags)}
    return {key: value for key, value in tags.items() if not linked.get(key)}
