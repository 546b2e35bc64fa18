"""The ``declarations`` subcommand, for the handler declarations that workers publish."""

import json
from argparse import Namespace

import msgspec

from flowfabric.cli.exits import OK, UsageError
from flowfabric.cli.output import field_lines, print_each, print_result, table
from flowfabric.cli.session import execute, open_engine, run
from flowfabric.client.declarations import Declaration, declaration_view, read_declarations
from flowfabric.client.run_calls import Sender
from flowfabric.contracts.declarations import DeleteDeclarationsArgs
from flowfabric.errors import NotFound


def manage_declarations(arguments: Namespace) -> int:
    """Run ``flowfabric declarations``."""
    if arguments.kind is None and arguments.action != "list":
        raise UsageError(
            f"'declarations {arguments.action}' needs a handler name. Run 'declarations list' to see them."
        )
    if arguments.reason and arguments.action != "delete":
        raise UsageError("--because can only be used with 'declarations delete'.")
    return run({"list": _list, "show": _show, "delete": _delete}[arguments.action](arguments))


async def _list(arguments: Namespace) -> int:
    declarations = await _read(arguments)
    rows = [
        [
            declaration.kind,
            declaration.version,
            _state(declaration),
            declaration.lane,
            ", ".join(declaration.capabilities),
            declaration.description,
        ]
        for declaration in declarations
    ]
    lines = (
        table(["HANDLER", "VERSION", "STATE", "LANE", "CAPABILITIES", "DESCRIPTION"], rows) if rows else []
    )
    note = "" if rows else "no worker has published a declaration"
    print_each(arguments, msgspec.to_builtins(declarations), *lines, note=note)
    return OK


async def _show(arguments: Namespace) -> int:
    declarations, lines = await _read(arguments), list[str]()
    if not declarations:
        raise NotFound(
            f"No worker has published a handler declaration for {arguments.kind!r}. "
            "Check the handler name and the namespace."
        )
    for declaration in declarations:
        fields = [
            ("handler", declaration.kind),
            ("version", f"{declaration.version} ({_state(declaration)})"),
            ("description", declaration.description),
            ("lane", declaration.lane),
            ("priority", str(declaration.priority)),
            ("capabilities", ", ".join(declaration.capabilities)),
            ("lock", declaration.lock),
            ("lock template", declaration.lock_template),
            ("places", str(declaration.places) if declaration.places > 1 else ""),
            ("quota key template", declaration.quota_key_template),
            ("overlap", declaration.overlap and declaration.overlap.action),
            (
                "input",
                json.dumps(declaration.input_schema)
                + (" (optional)" if declaration.input_is_optional else ""),
            ),
            ("result", json.dumps(declaration.result_schema)),
            *(
                ("signal", f"{name} {json.dumps(part)}")
                for name, part in (declaration.signal_schemas or {}).items()
            ),
            (
                "policy",
                "" if declaration.policy is None else msgspec.json.encode(declaration.policy).decode(),
            ),
        ]
        lines += [*([""] if lines else []), *field_lines(fields)]
    print_each(arguments, msgspec.to_builtins(declarations), *lines)
    return OK


async def _delete(arguments: Namespace) -> int:
    kind = arguments.kind
    command = DeleteDeclarationsArgs(namespace=arguments.namespace, kind=kind, reason=arguments.reason)
    answer = await execute(arguments, command)
    message = f"deleted the declarations of {kind}" if answer.existed else f"{kind} had no declarations"
    return print_result(arguments, answer, message)


async def _read(arguments: Namespace) -> list[Declaration]:
    async with open_engine(arguments) as engine:
        declarations = await read_declarations(Sender(lambda: engine, arguments.namespace), arguments.kind)
    return list(map(declaration_view, declarations))


def _state(declaration: Declaration) -> str:
    return ("current, " if declaration.is_current else "") + (
        "served" if declaration.is_served else "no worker"
    )
