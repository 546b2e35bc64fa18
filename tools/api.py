"""The reference of the Python API, made from signatures and docstrings."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path

MODULES = [
    "flowfabric",
    "flowfabric.testing",
    "flowfabric.integrations.fastapi",
    "flowfabric.integrations.sqlalchemy",
    "flowfabric.integrations.django",
    "flowfabric.integrations.pydantic_ai",
]
"""Every name in the ``__all__`` of these has an entry."""

RETURNED = [
    "flowfabric.client.submissions.SubmitOptions",
    "flowfabric.contracts.runs.RunView",
    "flowfabric.client.updates.Updates",
    "flowfabric.client.schedules.ScheduleView",
    "flowfabric.task.reservations.Reservation",
    "flowfabric.client.budgets.Budget",
    "flowfabric.client.budgets.Quota",
    "flowfabric.client.transactions.Transaction",
    "flowfabric.engine.operations.events.FeedOptions",
    "flowfabric.worker.Worker",
    "flowfabric.worker.WorkerOptions",
    "flowfabric.sync.Each",
    "flowfabric.sync.Engine",
    "flowfabric.sync.Feed",
]
"""What programs get or fill in without importing it."""

SUMMARY_ONLY = {"Bed", "EngineHarness", "SyncSimulation", "SyncTask"}
"""The methods of the first are for authors of stores, and the others repeat their async twins."""

INTRODUCTION = """# Python API

`flowfabric.sync` has the same classes with blocking methods: leave out `await` and `async`.
Its worker is run by `ff.run_worker()`, not by a `with` block.
The exceptions of `flowfabric.errors` are listed under [errors](errors.md).
The commands of `flowfabric.contracts` are listed under [operations](operations.md)."""

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


def render_api() -> str:
    """An entry for each public name."""
    sections = {
        f"`{module}`": [(module, name) for name in import_module(module).__all__] for module in MODULES
    }
    sections["Options and returned objects"] = [path.rsplit(".", 1) for path in RETURNED]
    parts = [INTRODUCTION]
    for title, names in sections.items():
        parts += [f"## {title}", " · ".join(f"[{name}](#{name.lower()})" for _, name in names)]
        for module, name in names:
            parts += entry(name, getattr(import_module(module), name))
    return "\n\n".join(parts)


def entry(name: str, value: object) -> Iterator[str]:
    """The paragraphs about a constant, a function, or a class with what it inherits."""
    yield f"### {name}"
    if not callable(value):
        yield f"`{value!r}`"
        return
    node = definition_of(value)
    if not inspect.isclass(value):
        yield from (signature(name, node), description(node))
        return
    bases = [base for base in reversed(value.__mro__) if base.__module__.startswith("flowfabric.")]
    body = [statement for base in bases for statement in definition_of(base).body]
    methods = {one.name: one for one in body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}
    if name in SUMMARY_ONLY or (issubclass(value, Exception) and len(bases) > 1):
        yield description(node)
        return
    if "__init__" in methods and "Args:" in (value.__doc__ or ""):
        yield signature(name, methods["__init__"]).replace(" -> None\n", "\n")
    yield description(node)
    for base in bases[:-1]:
        if attributes := inspect.cleandoc(base.__doc__ or "").partition("Attributes:\n")[2]:
            yield markdown(f"Attributes:\n{attributes}")
    if listed := "\n".join(fields(body)):
        yield listed
    for method in methods.values():
        if not method.name.startswith("_") and ast.get_docstring(method):
            yield from (f"#### {name}.{method.name}", signature(method.name, method), description(method))


def definition_of(value: object) -> Definition:
    # `Fatal` and `Retry` name the package as their module.
    module = "flowfabric.handlers.exceptions" if value.__module__ == "flowfabric" else value.__module__
    return definitions_in(module)[value.__name__]


@cache
def definitions_in(module: str) -> dict[str, Definition]:
    """The source is read, because annotations at run time are spelled differently by each Python."""
    tree = ast.parse(Path(import_module(module).__file__).read_text(encoding="utf-8"))
    return {node.name: node for node in tree.body if isinstance(node, Definition)}


def fields(body: list[ast.stmt]) -> Iterator[str]:
    for statement, following in pairwise([*body, None]):
        if isinstance(statement, ast.AnnAssign) and not ast.unparse(statement).startswith("_"):
            said = following.value.value if isinstance(following, ast.Expr) else ""
            yield f"- `{ast.unparse(statement)}` {markdown(' '.join(said.split()))}".rstrip()


def signature(name: str, function: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    returns = ast.unparse(function.returns)
    if any(ast.unparse(one).endswith("property") for one in function.decorator_list):
        return f"```text\n{name}: {returns}\n```"
    parameters = re.sub(r"^(self|cls)(, /)?(, )?", "", ast.unparse(function.args)).replace("=", " = ")
    prefix = "async " if isinstance(function, ast.AsyncFunctionDef) else ""
    lines = [""]
    for piece in re.split(r"(?<=,) (?=\*|\w+:)", f"{prefix}{name}({parameters}) -> {returns}"):
        if lines[-1] and len(lines[-1] + piece) > 100:
            lines.append("    ")
        lines[-1] += f"{piece} "
    return "\n".join(["```text", *map(str.rstrip, lines), "```"])


def description(node: Definition) -> str:
    return markdown(ast.get_docstring(node) or "")


def markdown(docstring: str) -> str:
    """Turn the sections of a Google-style docstring into lists."""
    paragraphs = []
    for paragraph in docstring.replace("``", "`").split("\n\n"):
        head, _, rest = paragraph.partition("\n")
        if head in ("Args:", "Attributes:", "Raises:"):
            items = [" ".join(item.split()) for item in re.split(r"\n(?! )", textwrap.dedent(rest))]
            listed = "\n".join(re.sub(r"^([^:]+):", r"- `\1`:", item) for item in items)
            paragraphs += [listed] if head == "Args:" else [head, listed]
        elif head in ("Returns:", "Yields:"):
            paragraphs.append(" ".join(paragraph.split()))
        else:
            paragraphs.append(paragraph)
    return "\n\n".join(paragraphs)
