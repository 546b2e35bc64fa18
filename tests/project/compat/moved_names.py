"""Rewrites a release's tests, so that their imports and patches follow inner names that have moved."""

import ast
import functools
import importlib
import re

IMPORT = re.compile(r"(?m)^( *)from flowfabric[\w.]* import (?:\([^)]*\)|.*)")
PATCH = re.compile(r'((?:setattr|patch)\(\s*")(flowfabric[\w.]+)"')


def modules_in(source):
    return {
        ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__"): path
        for path in sorted(source.rglob("*.py"))
    }


@functools.cache
def defined_in(path):
    """Return the top-level names that a file defines. None stands for a missing file."""
    text = path.read_text(encoding="utf-8") if path else ""
    found = re.findall(r"(?m)^(?:class|def|async def) (\w+)|^(\w+)(?:: .*)? = ", text)
    return {name for pair in found for name in pair} - {"", "log", "__all__"}


class MovedNames:
    """The places at which today's source has a release's names.

    Args:
        released: the release's ``src``.
        today: today's ``src``.
        public: the public names by module. They are never followed, because they must not move.
    """

    def __init__(self, released, today, public):
        self.old, self.new, self.public = modules_in(released), modules_in(today), public

    def rewrite(self, path):
        text = IMPORT.sub(self._import_for_today, path.read_text(encoding="utf-8"))
        text = PATCH.sub(lambda match: f'{match[1]}{self.place_of(match[2]) or match[2]}"', text)
        path.write_text(text, encoding="utf-8")

    def place_of(self, dotted):
        """Return today's path of a module or of a name in it, or None if it is gone."""
        module = max((module for module in self.old if f"{dotted}.".startswith(f"{module}.")), key=len)
        rest = dotted.removeprefix(module)
        name = rest[1:].partition(".")[0]
        is_public = module in self.public and name in {"", *self.public[module]}
        if is_public or module.startswith("flowfabric.contracts"):
            return dotted
        found = module if module in self.new else self._successor(module, self.new)
        if name and not (found and self._has(found, name)):
            homes = [other for other, path in self.new.items() if name in defined_in(path)]
            if name in defined_in(self.old[module]):
                found = self._successor(module, homes)
            else:
                found = homes[0] if len(homes) == 1 else None
        return found and found + rest

    def _successor(self, module, candidates):
        """Return the candidate that has gained the most of a module's names, or else has its last name."""

        def likeness(other):
            gained = defined_in(self.new[other]) - defined_in(self.old.get(other))
            is_namesake = other not in self.old and other.rpartition(".")[2] == module.rpartition(".")[2]
            return len(gained & defined_in(self.old.get(module))), is_namesake

        return max((other for other in candidates if any(likeness(other))), key=likeness, default=None)

    def _has(self, module, name):
        try:
            return name in defined_in(self.new[module]) or hasattr(importlib.import_module(module), name)
        except Exception:  # noqa: BLE001 - the module's tests will show the error
            return True

    def _import_for_today(self, match):
        """Return an import statement for today's source, on as many lines, so that line numbers stay."""
        try:
            [node] = ast.parse(match[0].strip()).body
        except (SyntaxError, ValueError):
            return match[0]
        names = {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
        if node.module not in self.old or "*" in names:
            return match[0]
        places = {name: self.place_of(dotted) for name, dotted in names.items()}
        if places == names:
            return match[0]
        statements = [
            "from {} import {} as {}".format(*place.rsplit(".", 1), name)
            if place
            else f"{name} = __import__('compat_plugin').stand_in('{names[name]}')"
            for name, place in places.items()
        ]
        return match[1] + "; ".join(statements) + "\n" * match[0].count("\n")
