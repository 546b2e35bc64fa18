"""The ``flow`` subcommand, which submits, lists, shows and cancels flows."""

from argparse import Namespace
from typing import Any, Final

import msgspec

from flowfabric.cli.exits import OK, REFUSED, UsageError
from flowfabric.cli.output import (
    field_lines,
    print_note,
    print_page,
    print_result,
    shown_age,
    table,
    table_lines,
)
from flowfabric.cli.session import open_engine, read_with_time, run
from flowfabric.cli.unknown_names import warn_of_submissions
from flowfabric.cli.values import json_payload
from flowfabric.cli.verbs.executions import delete_flow
from flowfabric.cli.words import plain
from flowfabric.client.flow_documents import read_flow
from flowfabric.client.flows import FAILURES_SHOWN, FlowRun
from flowfabric.client.submissions import Submissions
from flowfabric.contracts.flows import (
    AnyOfEdges,
    CancelFlowArgs,
    EdgeGroupSnapshot,
    FlowCancellationPolicy,
    FlowMemberInfo,
    IncomingEdges,
    ListEdgesArgs,
    ListFlowMembersArgs,
    ListFlowsArgs,
    PartiallyCancelled,
    QuorumOfEdges,
    ReadFlowGraphArgs,
)
from flowfabric.contracts.limits import SUBMIT_BYTES_MAX
from flowfabric.core.flow_failures import failed_members
from flowfabric.core.instants import shown_time
from flowfabric.errors import FlowNotFound
lazy from flowfabric.engine.interface import AnyEngine

MEMBERS_DRAWN_MAX: Final = 200
"""The maximum number of members that ``flow show`` prints; ``flow members`` lists them all."""


def manage_flows(arguments: Namespace) -> int:
    """Run ``flowfabric flow``."""
    if arguments.action == "list":
        if arguments.subject is not None:
            raise UsageError("'flow list' does not take a file or an id")
        return run(_list(arguments))
    if arguments.subject is None:
        expected = (
            "a file name (or - for standard input)" if arguments.action == "submit" else "the flow's id"
        )
        raise UsageError(f"'flow {arguments.action}' needs {expected}")
    if arguments.action == "delete":
        return delete_flow(arguments, arguments.subject)
    return run(_ACTIONS[arguments.action](arguments))


async def _submit(arguments: Namespace) -> int:
    path = arguments.subject
    # The file may be larger than the size limit of a submission, because it also contains indentation and
    # escape sequences.
    data = json_payload(path if path == "-" else f"@{path}", "the flow", 4 * SUBMIT_BYTES_MAX)
    try:
        flow = read_flow(data, creator="cli")
    except ValueError as error:
        raise UsageError(f"{path} is not a valid flow: {error}. Nothing was submitted.") from error
    async with open_engine(arguments, create=True) as engine:
        submissions = Submissions({}, arguments.namespace)
        command, ids = await flow.command(
            engine, submissions, arguments.idempotency_key, tenant=arguments.tenant
        )
        await warn_of_submissions(engine, arguments.namespace, command.executions)
        submitted = flow.run(lambda: engine, submissions, await engine.execute(command), ids)
    document = {"flow_id": submitted.flow_id, "duplicate": submitted.duplicate, "members": ids}
    note = "this flow was submitted before; showing the existing id" if submitted.duplicate else ""
    return print_result(arguments, document, submitted.flow_id, note=note)


async def _list(arguments: Namespace) -> int:
    page, now = await read_with_time(arguments, ListFlowsArgs(cursor=arguments.cursor, limit=arguments.limit))
    rows = []
    for flow in page.flows:
        ended, created = f"{flow.ended_count}/{flow.node_count}", shown_age(flow.created_at, now)
        rows.append([flow.flow_id, plain(flow.public_flow_state), flow.flow_kind, ended, created])
    lines = table(["FLOW", "STATE", "KIND", "ENDED", "CREATED"], rows, flexible=2)
    return print_page(arguments, page, lines, page.next_cursor)


async def _show(arguments: Namespace) -> int:
    flow_id = arguments.subject
    async with open_engine(arguments) as engine:
        view = await FlowRun(lambda: engine, arguments.namespace, flow_id).view()
        page = await _page(engine, flow_id, None, MEMBERS_DRAWN_MAX)
        upstreams: dict[str, list[str]] = {member.execution_id: [] for member in page.members}
        for member_id in (member.execution_id for member in page.members if member.join is not None):
            incoming = ListEdgesArgs(flow_id=flow_id, direction=IncomingEdges(to_node=member_id))
            upstreams[member_id] = [
                edge.upstream_execution_id for edge in (await engine.execute(incoming)).edges
            ]
        has_failures = view.outcomes.keys() & {"failed", "expired"}
        graph = await engine.execute(ReadFlowGraphArgs(flow_id=flow_id)) if has_failures else None
    failures = [] if graph is None else failed_members(graph)
    failed = [member for member in failures if member.public_state in ("failed", "expired")][:FAILURES_SHOWN]
    fields = [
        ("flow", view.flow_id),
        ("kind", view.flow_kind),
        ("state", plain(view.public_flow_state)),
        ("members", f"{view.node_count}, {view.edge_count} edges"),
        ("ended", ", ".join(f"{count} {word}" for word, count in sorted(view.outcomes.items()))),
        ("created", shown_time(view.created_at)),
        ("cancelled", shown_time(view.cancelled_at)),
        ("because", view.cancel_reason),
        *(("failed", f"{_label(member)}: {member.failure_reason}") for member in failed),
    ]
    members = [
        {**msgspec.to_builtins(member), "after": upstreams[member.execution_id]} for member in page.members
    ]
    lines = [*field_lines(fields), "", *_graph_lines(page.members, upstreams)]
    note = (
        ""
        if page.next_cursor is None
        else f"there are more members; to list them, run: flowfabric flow members {flow_id}"
    )
    return print_result(arguments, {"flow": view, "members": members}, *lines, note=note)


def _graph_lines(members: tuple[FlowMemberInfo, ...], upstreams: dict[str, list[str]]) -> list[str]:
    """Format the flow's graph with one line per member, indented deeper than its upstream members."""
    numbers = {member.execution_id: f"#{member.position}" for member in members}
    depths: dict[str, int] = {}
    rows = []
    for member in members:
        upstream_ids = upstreams[member.execution_id]
        # An upstream member that comes later in the list has not been given a depth yet, so its depth is
        # taken to be 0.
        depth = depths[member.execution_id] = max(
            (depths.get(upstream, 0) + 1 for upstream in upstream_ids), default=0
        )
        names = " ".join(numbers[upstream] for upstream in upstream_ids if upstream in numbers)
        after = "" if member.join is None else f"{names}: {shown_join(member.join)}"
        label = "  " * depth + _label(member)
        rows.append([label, member.execution_kind, plain(member.public_state), member.execution_id, after])
    return table_lines(["MEMBER", "HANDLER", "STATE", "RUN", "AFTER"], rows, flexible=4, width=None)


def _label(member: FlowMemberInfo) -> str:
    """Return a member's number and name, or its number and kind if it has no name."""
    return f"#{member.position} {member.name or member.execution_kind}"


async def _members(arguments: Namespace) -> int:
    cursor = arguments.cursor
    if cursor and not cursor.isdecimal():
        raise UsageError(f"{cursor!r} is not a valid cursor; use the number printed after the previous page.")
    async with open_engine(arguments) as engine:
        page = await _page(engine, arguments.subject, cursor and int(cursor), arguments.limit)
    rows = [
        [
            member.position,
            member.execution_id,
            member.name or "-",
            plain(member.public_state),
            member.execution_kind,
            shown_join(member.join),
        ]
        for member in page.members
    ]
    lines = table(["#", "RUN", "NAME", "STATE", "HANDLER", "JOIN"], rows, flexible=5)
    return print_page(arguments, page, lines, page.next_cursor)


async def _page(engine: AnyEngine, flow_id: Any, cursor: int | None, limit: int) -> Any:
    page = await engine.execute(ListFlowMembersArgs(flow_id=flow_id, cursor=cursor, limit=limit))
    if page is None:
        raise FlowNotFound(flow_id=flow_id)
    return page


def shown_join(join: EdgeGroupSnapshot | None) -> str:
    """Describe a join's policy and progress, such as ``all of 3 (1 completed, pending)``."""
    if join is None:
        return ""
    match join.policy:
        case AnyOfEdges():
            needs = f"any of {join.total_deps}"
        case QuorumOfEdges(k=k):
            needs = f"{k} of {join.total_deps}"
        case _:
            needs = f"all of {join.total_deps}"
    return f"{needs} ({join.satisfied_count} completed, {plain(join.group_state)})"


async def _cancel(arguments: Namespace) -> int:
    command = CancelFlowArgs(
        flow_id=arguments.subject,
        reason=arguments.reason,
        cancellation_policy=FlowCancellationPolicy(arguments.cancel_policy),
        wait=True,
        escalate=True,
    )
    flow_id = arguments.subject
    async with open_engine(arguments) as engine:
        result = await engine.execute(command)
        view = await FlowRun(lambda: engine, arguments.namespace, flow_id).view()
    if view.cancelled_at is None:
        line = f"{flow_id} has already {view.public_flow_state}; nothing was cancelled"
    elif view.cancellation_policy == FlowCancellationPolicy.CANCEL_ALL:
        line = f"cancelled {flow_id} with its {len(result.member_execution_ids)} members"
    elif view.cancellation_policy == FlowCancellationPolicy.CANCEL_PENDING:
        line = f"cancelled {flow_id} with the members that had not started"
    else:
        line = f"cancelled {flow_id}, but none of its members"
    print_result(arguments, result, line)
    if isinstance(result, PartiallyCancelled):
        print_note(f"{len(result.failed_member_execution_ids)} members could not be cancelled yet")
        return REFUSED
    return OK


_ACTIONS: Final = {"submit": _submit, "show": _show, "members": _members, "cancel": _cancel}
