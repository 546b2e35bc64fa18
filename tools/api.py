"""The Python API reference, generated from signatures and docstrings."""

import ast
import copy
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path

from tools.public import API, LOW_LEVEL, PUBLIC, documented_names

RETURNED = [
    "flowfabric.contracts.runs.RunView",
    "flowfabric.client.history.Step",
    "flowfabric.client.history.Logs",
    "flowfabric.client.kinds.KindList",
    "flowfabric.client.updates.Updates",
    "flowfabric.client.schedules.ScheduleView",
    "flowfabric.task.reservation.Reservation",
    "flowfabric.engine.operations.events.FeedOptions",
]
"""Types that programs receive or fill in without importing them."""

SUMMARY_ONLY = {"Bed", "EngineHarness", "Handler", "SyncSimulation", "SyncTask"}
"""Classes whose methods serve only the engine or its tests, or repeat those of an async twin."""

ONLY_METHODS = {"Metrics": {"render"}, "Tracing": {"exporting"}}
"""The methods that programs call, for classes whose other methods serve the engine."""

WITH_METHODS = {"Engine", "EntryPoint", "MetricsSink", "Tracer"}
"""The only classes of the low-level page whose methods are listed."""

INTRODUCTIONS = {
    API: """# Python API

`flowfabric.sync` has the same classes with blocking methods: leave out `await` and `async`.
To run its worker, call `ff.run_worker()` instead of using a `with` block.
See also the [errors](errors.md), the [low-level API](low-level-api.md) and the [modules](modules.md).""",
    LOW_LEVEL: """# Low-level API

Use these modules to add middleware, embed the server, send [commands](operations.md) or test a new store.
Most applications need only the [Python API](api.md).""",
}

Function = ast.FunctionDef | ast.AsyncFunctionDef
Definition = ast.ClassDef | Function


def render_api(page: str = API) -> str:
    """Return a reference page with an entry for each public name of its modules."""
    parts = [INTRODUCTIONS[page]]
    for title, names in sections(page).items():
        parts += [f"## {title}", " · ".join(f"[{name}](#{anchor(name)})" for _, name in names)]
        for module, name in names:
            # The anchor of the heading would not do: `RunView` and `Run.view` get the same.
            parts += [f'<a id="{anchor(name)}"></a>', f"### {name}"]
            parts += entry(name, getattr(import_module(module), name), page)
    return "\n\n".join(filter(None, parts))


def sections(page: str) -> dict[str, list[tuple[str, str]]]:
    """Return the module and name of each entry of a page, by section title."""
    entries = {
        f"Module `{module}`": [(module, name) for name in documented_names(module)]
        for module in PUBLIC
        if PUBLIC[module].page == page
    }
    if page == API:
        entries["Options and returned objects"] = [tuple(path.rsplit(".", 1)) for path in RETURNED]
    return entries


def anchor(name: str) -> str:
    return f"api-{name.lower()}"


def entry(name: str, value: object, page: str) -> Iterator[str]:
    """Yield the paragraphs about a constant, a function, or a class and its inherited members."""
    if not (inspect.isclass(value) or inspect.isroutine(value)):
        yield f"`{re.sub(r'(?:[a-z_]+[.])+', '', repr(value))}`"
        return
    module, node = definition_of(value)
    if not inspect.isclass(value):
        yield from function_entry(name, module, node)
        return
    bases = [base for base in reversed(value.__mro__) if base.__module__.partition(".")[0] == "flowfabric"]
    classes = [definition_of(base) for base in bases]
    methods = {
        member.name: (home, member)
        for home, base in classes
        for member in base.body
        if isinstance(member, Function)
    }
    if name in SUMMARY_ONLY or (issubclass(value, Exception) and len(bases) > 1):
        yield description(node)
        return
    if "__init__" in methods and ("Args:" in (value.__doc__ or "") or page == LOW_LEVEL):
        yield signature(name, methods["__init__"][1]).replace(" -> None\n", "\n")
    yield description(node)
    for base in bases[:-1]:
        if attributes := inspect.cleandoc(base.__doc__ or "").partition("Attributes:\n")[2]:
            yield markdown(f"Attributes:\n{attributes}")
    yield "\n".join(field_item(*field) for _, base in classes for field in fields(base))
    if page == API or name in WITH_METHODS:
        for home, method in methods.values():
            is_listed = method.name in ONLY_METHODS.get(name, methods) and not method.name.startswith("_")
            if is_listed and ast.get_docstring(method):
                yield f"#### {name}.{method.name}"
                yield from function_entry(method.name, home, method)


def function_entry(name: str, module: str, function: Function) -> Iterator[str]:
    """Yield a function's signature and description.

    ``**options: Unpack[Options]`` becomes a link if ``Options`` has an entry. Otherwise its keys become
    keyword parameters.
    """
    kwarg = function.args.kwarg
    unpacked = kwarg and kwarg.annotation and re.fullmatch(r"Unpack\[(.+)\]", ast.unparse(kwarg.annotation))
    if not unpacked:
        yield from (signature(name, function), description(function))
        return
    if any(unpacked[1] == listed for names in sections(API).values() for _, listed in names):
        yield from (signature(name, function), description(function))
        yield f"For `**{kwarg.arg}`, see [{unpacked[1]}]({API}#{anchor(unpacked[1])})."
        return
    keys = list(keys_of(module, unpacked[1]))
    expanded = copy.deepcopy(function)
    expanded.args.kwarg = None
    expanded.args.kwonlyargs += [ast.arg(key.target.id, key.annotation) for key, _ in keys]
    expanded.args.kw_defaults += [ast.Constant(...) for _ in keys]
    text = description(function)
    items = [f"- `{key.target.id}`: {meaning}" for key, meaning in keys if meaning]
    items = [item for item in items if item.partition(":")[0] not in text]
    # The keys take the place of the parameter's own item, or else follow the description.
    own_item = re.search(rf"^- `\**{kwarg.arg}`:.*$", text, re.MULTILINE)
    if own_item and items:
        text = text.replace(own_item[0], "\n".join(items))
    elif items:
        text = "\n".join([text, "", "Options:", "", *items])
    yield from (signature(name, expanded), text)


def keys_of(module: str, name: str) -> Iterator[tuple[ast.AnnAssign, str]]:
    """Yield each key of a ``TypedDict`` with its description, inherited keys first."""
    home, node = find_class(module, name)
    for base in node.bases:
        if not ast.unparse(base).endswith("TypedDict"):
            yield from keys_of(home, ast.unparse(base))
    in_docstring = dict(re.findall(r"^- `(\w+)`: (.*)$", description(node), re.MULTILINE))
    for key, meaning in fields(node):
        yield key, meaning or in_docstring.get(key.target.id, "")


def find_class(module: str, name: str) -> tuple[str, ast.ClassDef]:
    """Follow a name through imports, including those under ``TYPE_CHECKING``, to its class and module."""
    first, _, rest = name.partition(".")
    for node in ast.walk(source_of(module)):
        if isinstance(node, ast.ClassDef) and node.name == name:
            return module, node
        for alias in node.names if isinstance(node, ast.ImportFrom) else ():
            if (alias.asname or alias.name) == first:
                if rest:
                    return find_class(f"{node.module}.{alias.name}", rest)
                return find_class(node.module, alias.name)
    raise LookupError(f"{module} neither defines nor imports a class {name}")


def definition_of(value: object) -> tuple[str, Definition]:
    # `Fatal` and `Retry` name the package as their module.
    module = "flowfabric.handlers.exceptions" if value.__module__ == "flowfabric" else value.__module__
    definitions = {node.name: node for node in source_of(module).body if isinstance(node, Definition)}
    return module, definitions[value.__name__]


@cache
def source_of(module: str) -> ast.Module:
    """Parse a module's source. Run-time annotations would be spelled differently by each Python version."""
    return ast.parse(Path(import_module(module).__file__).read_text(encoding="utf-8"))


def fields(node: ast.ClassDef) -> Iterator[tuple[ast.AnnAssign, str]]:
    """Yield each public field of a class with its docstring."""
    for statement, following in pairwise([*node.body, None]):
        if isinstance(statement, ast.AnnAssign) and not ast.unparse(statement).startswith("_"):
            docstring = following.value.value if isinstance(following, ast.Expr) else ""
            yield statement, markdown(" ".join(docstring.split()))


def field_item(field: ast.AnnAssign, meaning: str) -> str:
    return f"- `{ast.unparse(field)}` {meaning}".rstrip()


def signature(name: str, function: Function) -> str:
    returns = ast.unparse(function.returns)
    if any(ast.unparse(decorator).endswith("property") for decorator in function.decorator_list):
        return f"```text\n{name}: {returns}\n```"
    parameters = re.sub(r"^(self|cls)(, /)?(, )?", "", ast.unparse(function.args)).replace("=", " = ")
    prefix = "async " if isinstance(function, ast.AsyncFunctionDef) else ""
    lines = [""]
    for piece in re.split(r"(?<=,) (?=\*|\w+:)", f"{prefix}{name}({parameters}) -> {returns}"):
        if lines[-1] and len(lines[-1] + piece) > 80:
            lines.append("    ")
        lines[-1] += f"{piece} "
    return "\n".join(["```text", *map(str.rstrip, lines), "```"])


def description(node: Definition) -> str:
    return markdown(ast.get_docstring(node) or "")


def markdown(docstring: str) -> str:
    """Turn the sections of a Google-style docstring into lists."""
    paragraphs = []
    for paragraph in docstring.replace("``", "`").replace("::\n", ":\n").split("\n\n"):
        head, _, rest = paragraph.partition("\n")
        if head in ("Args:", "Attributes:", "Raises:"):
            items = [" ".join(item.split()) for item in re.split(r"\n(?! )", textwrap.dedent(rest))]
            listed = "\n".join(re.sub(r"^([^:]+):", r"- `\1`:", item) for item in items)
            paragraphs += [listed] if head == "Args:" else [head, listed]
        elif head in ("Returns:", "Yields:"):
            paragraphs.append(" ".join(paragraph.split()))
        elif head.startswith(">>>"):
            paragraphs.append(f"```pycon\n{paragraph}\n```")
        else:
            paragraphs.append(paragraph)
    return "\n\n".join(paragraphs)
