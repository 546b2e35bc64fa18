"""Importing the module of a stored class, which a new process may not have loaded yet.

Importing runs code, so a module is never imported just because the journal names it. A module is imported
only if an ``import`` statement in the step's own code names it, or if it is on a fixed list of library
modules.
"""

import dis
import importlib
import importlib.util
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, Final

FUNCTIONS_MAX: Final = 100
"""The maximum number of functions, reachable from a step's function, to search for imports."""

LIBRARY_MODULES: Final = (
    "asyncpg",
    "botocore.errorfactory",
    "email.message",
    "http.client",
    "httpcore",
    "httpcore2",
    "httpx",
    "httpx2",
    "json",
    "numpy",
    "openai",
    "psycopg",
    "pydantic",
    "pydantic_core",
    "requests",
    "sqlalchemy",
    "sqlalchemy.dialects.postgresql",
    "sqlite3",
    "ssl",
    "subprocess",
    "urllib.error",
    "urllib3",
)
"""Modules that other libraries import on first use, and that can be imported without side effects."""


def import_for(module: str, function: Any) -> None:
    """Try to load ``module`` by running the ``import`` statements in the step's function.

    The modules of the same package that are listed in ``LIBRARY_MODULES`` are tried first.
    """
    libraries = [name for name in LIBRARY_MODULES if package_of(name) == package_of(module)]
    step_imports = sorted(_imported_by(function), key=lambda name: package_of(name) != package_of(module))
    for name in (*libraries, *step_imports):
        if module in sys.modules:
            return
        # The import may be optional, or the imported name may be an attribute and not a submodule.
        with suppress(Exception):
            importlib.import_module(name)


def is_installed(module: str) -> bool:
    """Return whether a module could be imported, without importing it or its packages."""
    name, path = "", None
    for part in module.split("."):
        if name and path is None:
            return False
        name = f"{name}.{part}".removeprefix(".")
        if name in sys.modules:
            path = getattr(sys.modules[name], "__path__", None)
            continue
        specs = (finder.find_spec(name, path) for finder in sys.meta_path)
        if (spec := next(filter(None, specs), None)) is None:
            return False
        path = spec.submodule_search_locations
    return True


def package_of(module: str) -> str:
    """Return the top-level package of a module."""
    return module.partition(".")[0]


def plain_function(function: Any) -> FunctionType | None:
    """Return the Python function inside a method, partial, decorator, handler or callable object."""
    for _ in range(FUNCTIONS_MAX):
        inner = None
        for name in ("__wrapped__", "__func__", "func", "function"):
            if inner is None and inspect.getattr_static(function, name, None) is not None:
                inner = getattr(function, name)
        if inner is None:
            break
        function = inner
    if not isinstance(function, FunctionType):
        function = inspect.getattr_static(type(function), "__call__", None)
    return function if isinstance(function, FunctionType) else None


def code_within(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and the code objects of the functions and classes that it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_within(constant)


def variables_of(function: FunctionType) -> Iterator[Any]:
    """Yield the values of the closure variables and globals that a function refers to."""
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # a closure variable may not be assigned yet
            yield cell.cell_contents
    for code in code_within(function.__code__):
        yield from (function.__globals__[name] for name in code.co_names if name in function.__globals__)


def _imported_by(step: Any) -> list[str]:
    """Return the names of the modules that a step's function imports.

    The imports of the functions that it refers to are included, if those functions are in the same package.
    """
    first = plain_function(step)
    functions = [first] if first else []
    modules: list[str] = []
    for function in functions:
        for code in code_within(function.__code__):
            modules += _import_statements(code, function.__globals__.get("__package__"))
        for value in variables_of(function):
            is_new = type(value) is FunctionType and value not in functions and len(functions) < FUNCTIONS_MAX
            if is_new and package_of(str(value.__module__)) == package_of(str(function.__module__)):
                functions.append(value)
    return list(dict.fromkeys(modules))


def _import_statements(code: CodeType, package: str | None) -> Iterator[str]:
    instructions = [
        operation for operation in dis.get_instructions(code) if operation.opname != "EXTENDED_ARG"
    ]
    for position, instruction in enumerate(instructions):
        if instruction.opname == "IMPORT_NAME":
            level, names = (operation.argval for operation in instructions[position - 2 : position])
            with suppress(ImportError, TypeError):
                module = importlib.util.resolve_name("." * level + instruction.argval, package)
                yield from (module, *(f"{module}.{name}" for name in names or ()))
