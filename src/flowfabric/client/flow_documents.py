"""Flows as JSON documents, which list members by name with their dependencies.

```json
{"kind": "order",
 "members": {"charge": {"kind": "charge_card", "input": 7},
             "ship": {"kind": "ship", "after": "charge"}}}
```

``after`` is a name, a list of names that must all succeed, ``{"any_of": [...]}``, or
``{"quorum": 2, "of": [...]}``. The command line reads these documents from files, and the server from
requests.
"""

from collections.abc import Iterator
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import Any

import msgspec

from flowfabric.client.documents import NO_VALUE, given_call, given_json
from flowfabric.client.flows import Flow, Join, Member, all_of, any_of, quorum
from flowfabric.client.options import document_values, submit_options
from flowfabric.client.submissions import named_tenant
from flowfabric.contracts.limits import EDGES_PER_REQUEST_MAX, MEMBERS_PER_REQUEST_MAX
from flowfabric.contracts.member_errors import name_member, with_member
from flowfabric.contracts.tenants import tenant_name
from flowfabric.errors import InvalidInput


class JoinDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A dependency on some of several members, as written in a flow document.

    It has the form ``{"any_of": ["a", "b"]}`` or ``{"quorum": 2, "of": ["a", "b", "c"]}``.
    """

    any_of: list[str] = msgspec.field(default_factory=list)
    quorum: int = 0
    of: list[str] = msgspec.field(default_factory=list)
    cancel_remaining: bool = True


class MemberDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A member in a flow document, with its handler name, input and dependencies."""

    kind: str
    input: msgspec.Raw = NO_VALUE
    after: str | list[str] | JoinDocument = msgspec.field(default_factory=list)
    lane: str | None = None
    priority: int | None = None
    delay: str | None = None
    tags: dict[str, str] | None = None
    quota_key: str | None = None
    lock: str | None = None
    on_failure: str | None = None
    deadline: str | None = None
    policy: dict[str, Any] | None = None
    budgets: list[str] | None = None
    limits: dict[str, int] | None = None
    quota: str | None = None
    arguments: msgspec.Raw = NO_VALUE
    """An object of the handler's arguments by name, used instead of ``input``."""
    places: int | None = None
    tenant: str | None = None

    @property
    def upstreams(self) -> list[str]:
        """The names of the members that this member depends on."""
        if isinstance(self.after, JoinDocument):
            return self.after.any_of or self.after.of
        return [self.after] if isinstance(self.after, str) else self.after


class FlowDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A flow document: the flow's kind, and its members keyed by name, in any order."""

    kind: str
    members: dict[str, MemberDocument]
    tenant: str | None = None
    """The tenant of the members that name none."""


class _RawMembers(msgspec.Struct):
    """A flow document whose members have not been decoded."""

    members: dict[str, msgspec.Raw]


def read_flow(data: bytes, creator: str) -> Flow:
    """Parse a JSON flow document into a ``Flow``.

    Args:
        data: the document, as JSON.
        creator: the name to record as the submitter of the members.

    Raises:
        ValueError: the document is invalid; the message explains why.
    """
    try:
        document = msgspec.json.decode(data, type=FlowDocument)
    except msgspec.ValidationError as error:
        raise msgspec.ValidationError(with_member(str(error), malformed_member(data, error))) from None
    return build_flow(document, creator)


def malformed_member(data: bytes, error: Exception) -> str:
    """Return the name of the member at which decoding a document failed, or an empty string.

    The path in msgspec's error omits the keys of objects, so the members are decoded again one by one.
    """
    if "members[...]" in str(error):
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            for name, member in msgspec.json.decode(data, type=_RawMembers).members.items():
                try:
                    msgspec.json.decode(member, type=MemberDocument)
                except msgspec.ValidationError:
                    return name
    return ""


def build_flow(document: FlowDocument, creator: str) -> Flow:
    """Build the ``Flow`` that a document describes.

    Raises:
        ValueError: a member depends on itself or on an unknown member, or the document has more members or
            edges than one request allows.
    """
    if len(document.members) > MEMBERS_PER_REQUEST_MAX:
        raise ValueError(f"a flow has at most {MEMBERS_PER_REQUEST_MAX:,} members in one document")
    if sum(len(member.upstreams) for member in document.members.values()) > EDGES_PER_REQUEST_MAX:
        raise ValueError(f"a flow has at most {EDGES_PER_REQUEST_MAX:,} edges in one document")
    flow, tenant = Flow(document.kind), tenant_name(document.tenant)
    for name in _in_order(document.members):
        member = document.members[name]
        try:
            options = submit_options(document_values(member, "member") | {"creator": creator})
            options["tenant"] = named_tenant(options) or tenant
            flow.add(
                member.kind,
                given_call(given_json(member.input), member.arguments),
                after=_join(member, flow.members),
                name=name,
                **options,
            )
        except InvalidInput as error:
            name_member(error, name)
            raise
        except ValueError as error:
            raise ValueError(with_member(str(error), name)) from error
    return flow


def _in_order(members: dict[str, MemberDocument]) -> Iterator[str]:
    """Yield the member names in topological order, upstream first, in time linear in members and edges."""
    order, unmet = TopologicalSorter[str](dict.fromkeys(members, ())), set(members)
    for name, member in members.items():
        order.add(name, *member.upstreams)
    # Ignore cycles for now. A member that is in a cycle, or depends on a cycle, never becomes ready and is
    # reported below.
    with suppress(CycleError):
        order.prepare()
    while ready := [name for name in order.get_ready() if name in members]:
        yield from ready
        order.done(*ready)
        unmet.difference_update(ready)
    if unmet:
        # Go upstream to the cause, because the members that follow it are unmet too.
        name, seen = min(unmet), set()
        while name not in seen:
            seen.add(name)
            name = next((upstream for upstream in members[name].upstreams if upstream in unmet), name)
        raise ValueError(
            f"member {name!r} comes after itself (in a cycle) or after an unknown member; check its "
            "'after' field"
        )


def _join(member: MemberDocument, members: dict[str, Member[Any]]) -> Join:
    upstreams = [members[name] for name in member.upstreams]
    after = member.after
    if not isinstance(after, JoinDocument):
        return all_of(*upstreams)
    if (after.quorum or after.of) if after.any_of else not (after.quorum and after.of):
        raise ValueError('\'after\' is a name, a list of names, {"any_of": …} or {"quorum": k, "of": …}')
    if after.any_of:
        return any_of(*upstreams, cancel_remaining=after.cancel_remaining)
    return quorum(after.quorum, upstreams, cancel_remaining=after.cancel_remaining)
