"""Describing a class for the journal, and finding it again in another run or process.

Most classes are found by name. One that is defined in a function or generated at run time is searched among
the existing classes. Where the class cannot exist yet, or exists several times, an exception gets a stand-in.
"""

from __future__ import annotations

import inspect
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from flowfabric._moved import MOVED
from flowfabric.task.stored_errors import imports
from flowfabric.task.stored_errors.placeholders import HoldBack, NotStored
from flowfabric.task.stored_errors.records import ClassName, StoredClass
from flowfabric.task.stored_errors.redaction import Redactor, is_secret_name
from flowfabric.task.stored_errors.stand_ins import adopt_future_classes, described_by, stand_in

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import FrameType

CLASS_ATTRIBUTES_MAX: Final = 64
CONSTANT_CHARS_MAX: Final = 200
_MAIN: Final = ("__main__", "__mp_main__")
_BOTOCORE: Final = "botocore.errorfactory"
"""Each botocore session generates its own exception classes, at the first use of ``client.exceptions``."""


def describe(kind: type) -> StoredClass:
    """What the journal keeps of a class."""
    if (stored := described_by(kind)) is not None:
        return stored
    classes = kind.__mro__[:-1] or (kind,)
    attributes: dict[str, Any] = {}
    if issubclass(kind, BaseException):
        for base in reversed(classes):
            if base.__module__ != "builtins":
                attributes |= {name: value for name, value in vars(base).items() if not name.startswith("_")}
    names = list(attributes)[:CLASS_ATTRIBUTES_MAX]
    constants = {name: attributes[name] for name in names if _is_constant(name, attributes[name])}
    return StoredClass(
        mro=tuple(map(_name_of, classes)),
        constants=constants,
        methods=tuple(name for name in names if name not in constants),
    )


class ClassFinder:
    """Finds the classes of one stored exception.

    Args:
        function: the step's function, or None. Its variables and imports lead to classes.
    """

    def __init__(self, function: Any, hold_back: HoldBack) -> None:
        self.function = function
        self._hold_back = hold_back

    def find(self, stored: StoredClass) -> type | None:
        """The class; None if it is not loaded, or if there are several.

        Raises:
            NotStored: the program does not have it any more.
        """
        candidates = self._candidates(stored.mro[0], stored)
        return candidates[0] if len(candidates) == 1 else None

    def find_exception(self, stored: StoredClass, *, is_raised: bool = True) -> type[BaseException]:
        """The exception class, or a stand-in that the same ``except`` clauses catch.

        Args:
            stored: its description.
            is_raised: False for a cause or an attribute, which no ``except`` clause has to match.

        Raises:
            NotStored: the program does not have it any more.
        """
        module, _, lookup = stored.mro[0]
        own = self._candidates(stored.mro[0], stored)
        if not all(issubclass(kind, BaseException) for kind in own):
            raise NotStored(f"the class {stored.name} of a caught exception is no longer an exception class")
        if len(own) == 1 and (module != _BOTOCORE or own == self._held_by_variables(stored.mro[0])):
            return own[0]
        if is_raised and lookup == "name" and _loads_on_attribute_access(module):
            raise NotStored(
                f"the module of the caught exception {stored.name} is not imported; "
                f"import {module} where the handler is defined"
            )
        bases = [kind for name in stored.mro[1:] for kind in self._candidates(name, stored)]
        if not bases or not any(issubclass(base, BaseException) for base in bases):
            raise _gone(stored.mro[0])
        made = stand_in(stored, own + bases, self._hold_back, lambda: _named(*stored.mro[0][:2]))
        if lookup == "generated":
            adopt_future_classes(made, bases[0])
        return made

    def _candidates(self, name: ClassName, stored: StoredClass) -> list[type]:
        """The existing classes that a name may mean. None exist while their module is not imported."""
        module, qualname, lookup = name
        module = MOVED.get(module, module)
        if module not in sys.modules and _is_main(module):
            module = "__main__"
        if module not in sys.modules:
            imports.import_for(module, self.function)
        if module not in sys.modules and imports.is_installed(module):
            return []
        if lookup == "name":
            return [_named(module, qualname) or self._moved(name, stored)]
        if held := self._held_by_variables(name):
            return held
        if lookup == "local" and not any(_defines(home, qualname) for home in (module, *self._homes())):
            raise _gone(name)
        existing = _with_name(_subclasses(), name)
        if lookup == "generated":  # it may have taken the name of another class
            existing = [kind for kind in existing if kind is not _named(module, qualname)]
        return existing

    def _moved(self, name: ClassName, stored: StoredClass) -> type:
        """A class with this name and these bases that the step or the handler has from another module."""
        qualnames = {qualname for _, qualname, _ in stored.mro}
        for home in self._homes():
            kind = _named(home, name[1])
            if kind is not None and {base.__qualname__ for base in kind.__mro__[:-1]} <= qualnames:
                return kind
        raise _gone(name)

    def _homes(self) -> list[str]:
        """The modules of the step and of the code that has called it."""
        callers = (frame.f_globals.get("__name__") for frame in _frames())
        return [str(name) for name in dict.fromkeys((getattr(self.function, "__module__", ""), *callers))]

    def _held_by_variables(self, name: ClassName) -> list[type]:
        """The classes of this name in the variables of the step's function, or else of its callers."""
        function = imports.plain_function(self.function)
        of_step = [
            getattr(self.function, "__self__", None),
            *(imports.variables_of(function) if function else ()),
        ]
        of_callers = [value for frame in _frames() for value in list(frame.f_locals.values())]
        for values in (of_step, of_callers):
            classes = values
            if name[0] == _BOTOCORE and (client := _named("botocore.client", "BaseClient")):
                clients = [value for value in values if issubclass(type(value), client)]
                classes = [getattr(one.exceptions, name[1], None) for one in clients]
            found = [kind for kind in _with_name(classes, name) if kind is not _named(*name[:2])]
            if found:
                return found
        return []


def _name_of(kind: type) -> ClassName:
    module, qualname = str(kind.__module__), kind.__qualname__
    if _named(module, qualname) is kind:
        return module, qualname, "name"
    if _defines(module, qualname):
        return module, qualname, "local"
    if issubclass(kind, BaseException):  # `Declined = make_error("Declined")` has the factory's module
        for home, found in list(sys.modules.items()):
            if type(found) is ModuleType and vars(found).get(kind.__name__) is kind:
                return home, kind.__name__, "name"
    return module, qualname, "generated"


def _named(module: str, qualname: str) -> type | None:
    """A class by its name. Only classes are looked into, and no property is evaluated."""
    first, *inner = qualname.split(".")
    found: Any = None
    with suppress(Exception):  # the `__getattr__` of a module may warn or raise
        found = getattr(sys.modules[module], first)
    for part in inner:
        found = inspect.getattr_static(found, part, None) if issubclass(type(found), type) else None
    return found if issubclass(type(found), type) else None


def _defines(module: str, qualname: str) -> bool:
    """Whether a function of a module has the ``class`` statement of a local class."""
    path, is_local, _ = qualname.partition(".<locals>.")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = inspect.getattr_static(found, part, None)
    function = imports.plain_function(found) if is_local else None
    return function is not None and any(
        code.co_qualname == qualname for code in imports.code_within(function.__code__)
    )


def _with_name(values: Iterable[Any], name: ClassName) -> list[type]:
    module, qualname, _ = name
    classes = (one for one in values if issubclass(type(one), type) and one.__qualname__ == qualname)
    return [
        kind
        for kind in dict.fromkeys(classes)
        if (kind.__module__ == module or module in _MAIN or kind.__module__ in _MAIN)
        and not described_by(kind)
    ]


def _is_main(module: str) -> bool:
    """Whether this process runs a module as its script, under the name ``__main__``."""
    main = sys.modules["__main__"]
    names = (getattr(main.__spec__, "name", None), Path(getattr(main, "__file__", None) or "").stem)
    return module in (*names, *_MAIN)


def _loads_on_attribute_access(module: str) -> bool:
    """Whether ``except package.Error`` could import this module, after the exception has been raised."""
    parts = module.split(".")
    packages = (sys.modules.get(".".join(parts[:count])) for count in range(1, len(parts)))
    return any(
        type(one) is not ModuleType or "__getattr__" in vars(one) for one in packages if one is not None
    )


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        if not str(frame.f_globals.get("__name__")).startswith("flowfabric."):
            yield frame


def _subclasses() -> list[type]:
    found: list[type] = [object]
    for kind in found:
        subclasses: list[type] = type.__subclasses__(kind)
        found += [one for one in subclasses if one.__base__ is kind]
    return found


def _is_constant(name: str, value: Any) -> bool:
    if type(value) is str:
        is_short = len(value) <= CONSTANT_CHARS_MAX and value.isprintable()
        return is_short and not is_secret_name(name) and Redactor().mask(value) == value
    return value is None or (type(value) in (bool, int) and abs(value) < 2**53)


def _gone(name: ClassName) -> NotStored:
    return NotStored(
        f"the class {name[0]}.{name[1]} of a caught exception does not exist any more; "
        "keep the old name as an alias until the executions that caught it have ended"
    )
