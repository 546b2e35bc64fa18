"""Which classes of ``flowfabric.contracts`` are public, and the reference page that lists them."""

import ast
import inspect
import re
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, get_args

import msgspec

from flowfabric import contracts
from flowfabric.contracts.base import Command
from flowfabric.core.registry import result_type_of
from flowfabric.engine.layers import operation_name
from flowfabric.util.discovery import submodule_names
from tools.api import description, fields, render_api, source_of
from tools.public import API, LOW_LEVEL

ROOT = Path(__file__).parents[1]
MODULES = [f"flowfabric.contracts.{name}" for name in submodule_names("flowfabric.contracts")]


def all_commands() -> list[type[Command[Any]]]:
    """Return the commands in ``flowfabric.contracts``, public or not, sorted by name."""
    classes = dict(inspect.getmembers(contracts, inspect.isclass)).values()
    return [command for command in classes if issubclass(command, Command) and command is not Command]


def public_commands() -> list[type[Command[Any]]]:
    """Return the public commands, sorted by name."""
    return [command for command in all_commands() if command in public_types()]


@cache
def public_types() -> frozenset[type]:
    """Return the classes that ``contract_types.toml`` lists or that users see, with all their parts."""
    listed = tomllib.loads((ROOT / "tools" / "contract_types.toml").read_text(encoding="utf-8"))
    pending = [getattr(contracts, name) for names in listed.values() for name in names]
    text = "\n".join(_shown_to_users())
    pending += [getattr(contracts, name) for name in {*re.findall(r"\w+", text)} & {*contracts.__all__}]
    operations = {*re.findall(r"[`\"](\w+)(?=[`\"])", text), *re.findall(r"/v1/commands/(\w+)", text)}
    pending += [command for command in all_commands() if operation_name(command) in operations]
    found = set()
    while pending:
        kind = pending.pop()
        pending += get_args(kind)
        if inspect.isclass(kind) and kind.__module__ in MODULES and kind not in found:
            found.add(kind)
            pending += kind.__bases__
            if issubclass(kind, msgspec.Struct):
                pending += [field.type for field in msgspec.structs.fields(kind)]
            if issubclass(kind, Command) and kind is not Command:
                pending.append(result_type_of(kind))
    return frozenset(found)


def _shown_to_users() -> Iterator[str]:
    """Yield the hand-written pages, the examples, and the reference of the Python API."""
    examples = [*ROOT.glob("examples/**/*.py"), *ROOT.glob("examples/*/*.md"), *ROOT.glob("examples/*/*.mjs")]
    for path in (
        ROOT / "README.md",
        *ROOT.glob("docs/*.md"),
        ROOT / "docs/reference/contracts.md",
        *examples,
    ):
        yield path.read_text(encoding="utf-8")
    yield from map(render_api, (API, LOW_LEVEL))


def render_contract_types() -> str:
    """Return the index of the public classes."""
    lines = [
        "# Contract types",
        "",
        "These are the commands, results and values of the [engine operations](operations.md).",
        "Import each class from `flowfabric.contracts` or from its module; other classes there are internal.",
        "Each entry lists the fields that the class adds to its bases; an enumeration lists its members.",
        "A server's `/openapi.json` has the types and limits of the fields.",
    ]
    public = {
        (kind.__module__, kind.__name__) for kind in public_types() if not kind.__name__.startswith("_")
    }
    for module in MODULES:
        nodes = [node for node in source_of(module).body if isinstance(node, ast.ClassDef)]
        if items := [_item(node) for node in nodes if (module, node.name) in public]:
            lines += ["", f"## `{module.removeprefix('flowfabric.')}`", "", *items]
    return "\n".join(lines)


def _item(node: ast.ClassDef) -> str:
    names = [field.target.id for field, _ in fields(node) if "ClassVar" not in ast.unparse(field.annotation)]
    if any(ast.unparse(base).endswith("Enum") for base in node.bases):
        names = [ast.unparse(member.targets[0]) for member in node.body if isinstance(member, ast.Assign)]
    summary = " ".join(description(node).partition("\n\n")[0].split())
    return f"- **`{node.name}`**: {summary}" + (f" `{', '.join(names)}`" if names else "")
