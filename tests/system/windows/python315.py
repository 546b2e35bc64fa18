"""Stand-ins for the features of Python 3.15 that FlowFabric uses. Wine's Python 3.14 loads this at its start.

A ``lazy import`` becomes an entry in its module's own builtins, which carry it out when the name is missed.
"""

import builtins
import re
import sys
from importlib.machinery import SourceFileLoader

LAZY = re.compile(r"(?m)^( *)lazy ((?:from \S+ )?import) (\([^)]*\)|[^#\n]*)")


class LazyBuiltins(dict):
    def __init__(self, namespace):
        super().__init__(vars(builtins), __lazy__=self.declare)
        self.namespace, self.statements = namespace, {}
        namespace.update(__builtins__=self, __getattr__=self.attribute)

    def declare(self, verb, names):
        for words in map(str.split, names):
            self.statements[words[-1].partition(".")[0]] = f"{verb} {' '.join(words)}"
            sys.lazy_modules.add(verb.split()[1] if " " in verb else words[0])

    def __missing__(self, name):
        exec(self.statements[name], self.namespace)  # noqa: S102 - an import statement of our own source
        return self.namespace[name]

    def attribute(self, name):
        if name not in self.statements:
            raise AttributeError(f"module {self.namespace['__name__']!r} has no attribute {name!r}")
        return self[name]


class sentinel:  # noqa: N801 - the name of the builtin
    def __init__(self, name):
        self.name = name

    def __repr__(self):
        return self.name

    def __or__(self, other):
        return type(self) | other

    __ror__ = __or__


class frozendict(dict):  # noqa: A001, N801 - the name of the builtin
    __hash__ = object.__hash__  # Structs and dataclasses take only a hashable default.


def declaration(match):
    names = re.findall(r"[\w.]+(?: as \w+)?", re.sub(r"#.*", "", match[3]))
    return f"{match[1]}__lazy__({match[2]!r}, {names!r})" + "\n" * match[3].count("\n")


def exec_module(loader, module, original=SourceFileLoader.exec_module):
    if module.__name__.partition(".")[0] == "flowfabric":
        LazyBuiltins(vars(module))
    original(loader, module)


def source_to_code(loader, data, path, original=SourceFileLoader.source_to_code, **options):
    is_ours = loader.name.partition(".")[0] == "flowfabric"
    return original(loader, LAZY.sub(declaration, data.decode()) if is_ours else data, path, **options)


SourceFileLoader.exec_module, SourceFileLoader.source_to_code = exec_module, source_to_code
builtins.sentinel, builtins.frozendict, sys.lazy_modules = sentinel, frozendict, set()
