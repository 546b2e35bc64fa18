"""The places from which a handler gets its values: its input, and the objects outside its run."""

import functools
from collections import defaultdict
from collections.abc import Mapping
from inspect import unwrap
from types import (
    FunctionType,
    ModuleType,
)
from typing import Any

from flowfabric.task.matching.user_values import (
    MAPPINGS,
    SCALARS,
    SEQUENCES,
    SETS,
    attributes_of,
    closure_of,
    items_of,
    members_of,
    record_fields,
)
from flowfabric.util.classes import is_a


class Sources:
    """The places from which a handler's run gets its values.

    Args:
        handler: the handler function.
        arguments: its decoded input, by parameter.
        dependencies: the values of its dependencies, by parameter.
    """

    def __init__(self, handler: Any, arguments: Mapping[str, Any], dependencies: Mapping[str, Any]) -> None:
        self._handler, self._arguments, self._dependencies = handler, arguments, dependencies

    @property
    def function(self) -> Any:
        """The handler function, without its decorators."""
        return unwrap(getattr(self._handler, "func", self._handler))

    def shared(self) -> dict[str, Any]:
        """Return the values that exist outside the run, by name."""
        function = self.function
        own = {"self": getattr(function, "__self__", None)}
        return {**getattr(function, "__globals__", {}), **closure_of(function), **own, **self._dependencies}

    def outside_ids(self) -> frozenset[int]:
        """Return the ids of the dependencies, and of the cells of the variables around the handler.

        Equal numbers may be one object, so a number's id does not show that it is a dependency.
        """
        values = [one for one in self._dependencies.values() if type(one) not in (int, bool, type(None))]
        return frozenset(map(id, (*values, *(getattr(self.function, "__closure__", None) or ()))))

    @functools.cached_property
    def tables(self) -> dict[int, dict[int, Any]]:
        """The cache for the first, second and further large collections among a compensation's values."""
        return defaultdict(dict)

    @functools.cached_property
    def input_parts(self) -> dict[int, Any]:
        """The objects that make up the input, by id.

        Every flag and counter is the same object as an equal value of the input, so those are left out.
        """
        parts: dict[int, Any] = {}
        pending = list(self._arguments.values())
        while pending:
            value = pending.pop()
            if id(value) in parts or any(value is common for common in (None, False, True, 0, 1, "", ())):
                continue
            parts[id(value)] = value
            if is_a(value, MAPPINGS):
                pending += (*items_of(value), *items_of(value).values())
            elif is_a(value, SEQUENCES + SETS):
                pending += members_of(value)
            elif not is_a(value, (*SCALARS, type, ModuleType)):
                pending += (record_fields(value) or attributes_of(value)).values()
        return parts

    def is_from_library(self, function: FunctionType) -> bool:
        """Return whether a function belongs to an installed package other than the handler's."""
        package = _package_of(function)
        is_installed = any(
            folder in function.__code__.co_filename for folder in ("site-packages", "dist-packages")
        )
        return package == "flowfabric" or (is_installed and package != _package_of(self.function))


def _package_of(function: Any) -> str:
    return str(getattr(function, "__module__", "")).partition(".")[0]
