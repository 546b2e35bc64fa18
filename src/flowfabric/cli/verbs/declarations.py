"""``declarations``: what workers have published about their handlers."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import msgspec

from flowfabric.cli.exits import OK, UsageError
from flowfabric.cli.output import field_lines, print_each, print_result, table
from flowfabric.cli.session import execute, open_engine, run
from flowfabric.client.declarations import Declaration, declaration_view, read_declarations
from flowfabric.client.run_calls import Sender
from flowfabric.contracts.declarations import DeleteDeclarationsArgs
from flowfabric.errors import NotFound

if TYPE_CHECKING:
    from argparse import Namespace


def manage_declarations(arguments: Namespace) -> int:
    """Carry out ``declarations``."""
    if arguments.kind is None and arguments.action != "list":
        raise UsageError(f"declarations {arguments.action} takes a kind; 'declarations list' shows them.")
    if arguments.reason and arguments.action != "delete":
        raise UsageError("--reason belongs to 'declarations delete'. Leave it out.")
    return run({"list": _list, "show": _show, "delete": _delete}[arguments.action](arguments))


async def _list(arguments: Namespace) -> int:
    found = await _read(arguments)
    rows = [
        [one.kind, one.version, _state(one), one.lane, ", ".join(one.capabilities), one.description]
        for one in found
    ]
    lines = table(["KIND", "VERSION", "STATE", "LANE", "CAPABILITIES", "DESCRIPTION"], rows) if rows else []
    note = "" if rows else "no worker has published a declaration"
    print_each(arguments, msgspec.to_builtins(found), *lines, note=note)
    return OK


async def _show(arguments: Namespace) -> int:
    found, lines = await _read(arguments), list[str]()
    if not found:
        raise NotFound(f"No worker has published {arguments.kind!r}. Check the kind and the namespace.")
    for one in found:
        fields = [
            ("kind", one.kind),
            ("version", f"{one.version} ({_state(one)})"),
            ("description", one.description),
            ("lane", one.lane),
            ("priority", str(one.priority)),
            ("capabilities", ", ".join(one.capabilities)),
            ("input", json.dumps(one.input_schema) + (" (optional)" if one.input_is_optional else "")),
            ("result", json.dumps(one.result_schema)),
            *(("signal", f"{name} {json.dumps(part)}") for name, part in (one.signal_schemas or {}).items()),
            ("policy", "" if one.policy is None else msgspec.json.encode(one.policy).decode()),
        ]
        lines += [*([""] if lines else []), *field_lines(fields)]
    print_each(arguments, msgspec.to_builtins(found), *lines)
    return OK


async def _delete(arguments: Namespace) -> int:
    kind = arguments.kind
    deleting = DeleteDeclarationsArgs(namespace=arguments.namespace, kind=kind, reason=arguments.reason)
    answer = await execute(arguments, deleting)
    said = f"deleted the declarations of {kind}" if answer.existed else f"{kind} had no declarations"
    return print_result(arguments, answer, said)


async def _read(arguments: Namespace) -> list[Declaration]:
    async with open_engine(arguments) as engine:
        found = await read_declarations(Sender(lambda: engine, arguments.namespace), arguments.kind)
    return list(map(declaration_view, found))


def _state(declaration: Declaration) -> str:
    return ("current, " if declaration.is_current else "") + (
        "served" if declaration.is_served else "no worker"
    )
