"""Describing a class for the journal, and finding the class again in another run or process.

Most classes are found by name. A class that is defined in a function or generated at run time is searched for
among the existing classes. If an exception's class does not exist yet or is ambiguous, a substitute class is
built; see ``stand_ins``.
"""

import inspect
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, Final

from flowfabric.task.stored_errors import imports
from flowfabric.task.stored_errors.earlier_modules import MOVED
from flowfabric.task.stored_errors.placeholders import HoldBack, NotStored
from flowfabric.task.stored_errors.records import ClassName, StoredClass
from flowfabric.task.stored_errors.stand_ins import adopt_future_classes, described_by, stand_in
from flowfabric.util.redaction import Redactor, is_secret_name

CLASS_ATTRIBUTES_MAX: Final = 64
CONSTANT_CHARS_MAX: Final = 200
_MAIN: Final = ("__main__", "__mp_main__")
_BOTOCORE: Final = "botocore.errorfactory"
"""The module of botocore's exception classes, which each session generates on first use."""


def describe(kind: type) -> StoredClass:
    """Return the description of a class that is stored in the journal."""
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
    """A helper that finds the Python classes that one stored exception refers to.

    Args:
        function: the step's function, or None. Its variables and imports are searched for classes.
    """

    def __init__(self, function: Any, hold_back: HoldBack) -> None:
        self.function = function
        self._hold_back = hold_back

    def find(self, stored: StoredClass) -> type | None:
        """Return the described class, or None if it is not loaded or is ambiguous.

        Raises:
            NotStored: the class no longer exists in the application.
        """
        candidates = self._candidates(stored.mro[0], stored)
        return candidates[0] if len(candidates) == 1 else None

    def find_exception(self, stored: StoredClass, *, is_raised: bool = True) -> type[BaseException]:
        """Return the stored exception's class, or a substitute that the same ``except`` clauses catch.

        Args:
            stored: the stored description of the class.
            is_raised: False for a cause or an attribute, which no ``except`` clause has to match.

        Raises:
            NotStored: the class no longer exists in the application.
        """
        module, _, lookup = stored.mro[0]
        candidates = self._candidates(stored.mro[0], stored)
        if not all(issubclass(kind, BaseException) for kind in candidates):
            raise NotStored(f"the class {stored.name} of a caught exception is no longer an exception class")
        if len(candidates) == 1 and (
            module != _BOTOCORE or candidates == self._held_by_variables(stored.mro[0])
        ):
            return candidates[0]
        if is_raised and lookup == "name" and _loads_on_attribute_access(module):
            raise NotStored(
                f"the module of the caught exception {stored.name} is not imported; import {module} in the "
                "module that defines the handler"
            )
        bases = [kind for name in stored.mro[1:] for kind in self._candidates(name, stored)]
        if not bases or not any(issubclass(base, BaseException) for base in bases):
            raise _gone(stored.mro[0])
        substitute = stand_in(stored, candidates + bases, self._hold_back, lambda: _named(*stored.mro[0][:2]))
        if lookup == "generated":
            adopt_future_classes(substitute, bases[0])
        return substitute

    def _candidates(self, name: ClassName, stored: StoredClass) -> list[type]:
        """Return the existing classes that a name may refer to.

        The result is empty if the name's module is not imported.
        """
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
        if lookup == "generated":
            # A generated class may reuse the name of an importable class, which must not be mistaken for it.
            existing = [kind for kind in existing if kind is not _named(module, qualname)]
        return existing

    def _moved(self, name: ClassName, stored: StoredClass) -> type:
        """Find a class that has moved to another module, by its name and its base classes.

        The modules of the step's function and of its callers are searched.
        """
        qualnames = {qualname for _, qualname, _ in stored.mro}
        for home in self._homes():
            kind = _named(home, name[1])
            if kind is not None and {base.__qualname__ for base in kind.__mro__[:-1]} <= qualnames:
                return kind
        raise _gone(name)

    def _homes(self) -> list[str]:
        """Return the modules of the step's function and of its callers."""
        callers = (frame.f_globals.get("__name__") for frame in _frames())
        return [str(name) for name in dict.fromkeys((getattr(self.function, "__module__", ""), *callers))]

    def _held_by_variables(self, name: ClassName) -> list[type]:
        """Return the classes with this name that the step function's variables refer to.

        If there are none, the local variables of the calling frames are searched instead.
        """
        function = imports.plain_function(self.function)
        of_step = [
            getattr(self.function, "__self__", None),
            *(imports.variables_of(function) if function else ()),
        ]
        of_callers = [value for frame in _frames() for value in list(frame.f_locals.values())]
        for values in (of_step, of_callers):
            classes = values
            if name[0] == _BOTOCORE and (client := _named("botocore.client", "BaseClient")):
                clients: list[Any] = [value for value in values if issubclass(type(value), client)]
                classes = [getattr(instance.exceptions, name[1], None) for instance in clients]
            matches = [kind for kind in _with_name(classes, name) if kind is not _named(*name[:2])]
            if matches:
                return matches
        return []


def _name_of(kind: type) -> ClassName:
    module, qualname = str(kind.__module__), kind.__qualname__
    if _named(module, qualname) is kind:
        return module, qualname, "name"
    if _defines(module, qualname):
        return module, qualname, "local"
    # A class that a factory creates, as in `Declined = make_error("Declined")`, reports the factory's module
    # as its own. So search for the module that holds the class under its name.
    if issubclass(kind, BaseException):
        for home, loaded in list(sys.modules.items()):
            if type(loaded) is ModuleType and vars(loaded).get(kind.__name__) is kind:
                return home, kind.__name__, "name"
    return module, qualname, "generated"


def _named(module: str, qualname: str) -> type | None:
    """Look up a class by module and qualified name.

    Only classes are searched for nested names, and no properties are evaluated.
    """
    first, *inner = qualname.split(".")
    target: Any = None
    with suppress(Exception):  # the `__getattr__` of a module may warn or raise
        target = getattr(sys.modules[module], first)
    for part in inner:
        target = inspect.getattr_static(target, part, None) if issubclass(type(target), type) else None
    return target if issubclass(type(target), type) else None


def _defines(module: str, qualname: str) -> bool:
    """Return whether a function in a module contains the ``class`` statement of a local class."""
    path, is_local, _ = qualname.partition(".<locals>.")
    target: Any = sys.modules.get(module)
    for part in path.split("."):
        target = inspect.getattr_static(target, part, None)
    function = imports.plain_function(target) if is_local else None
    return function is not None and any(
        code.co_qualname == qualname for code in imports.code_within(function.__code__)
    )


def _with_name(values: Iterable[Any], name: ClassName) -> list[type]:
    module, qualname, _ = name
    classes = (value for value in values if issubclass(type(value), type) and value.__qualname__ == qualname)
    return [
        kind
        for kind in dict.fromkeys(classes)
        if (kind.__module__ == module or module in _MAIN or kind.__module__ in _MAIN)
        and not described_by(kind)
    ]


def _is_main(module: str) -> bool:
    """Return whether a module is this process's main script, which runs under the name ``__main__``."""
    main = sys.modules["__main__"]
    names = (getattr(main.__spec__, "name", None), Path(getattr(main, "__file__", None) or "").stem)
    return module in (*names, *_MAIN)


def _loads_on_attribute_access(module: str) -> bool:
    """Return whether a parent package may import this module lazily, on attribute access.

    If so, ``except package.Error`` could import the module only after the exception has been raised.
    """
    parts = module.split(".")
    packages = (sys.modules.get(".".join(parts[:count])) for count in range(1, len(parts)))
    return any(
        type(package) is not ModuleType or "__getattr__" in vars(package)
        for package in packages
        if package is not None
    )


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        if not str(frame.f_globals.get("__name__")).startswith("flowfabric."):
            yield frame


def _subclasses() -> list[type]:
    classes: list[type] = [object]
    for kind in classes:
        subclasses: list[type] = type.__subclasses__(kind)
        classes += [subclass for subclass in subclasses if subclass.__base__ is kind]
    return classes


def _is_constant(name: str, value: Any) -> bool:
    if type(value) is str:
        is_short = len(value) <= CONSTANT_CHARS_MAX and value.isprintable()
        return is_short and not is_secret_name(name) and Redactor().mask(value) == value
    return value is None or (type(value) in (bool, int) and abs(value) < 2**53)


def _gone(name: ClassName) -> NotStored:
    return NotStored(
        f"the class {name[0]}.{name[1]} of a caught exception does not exist any more; "
        "keep the old name as an alias until the runs that caught it have ended"
    )
