"""Stand-ins, which are substitutes for stored exception classes that cannot be found.

A stand-in has the original class's name and is caught by the same ``except`` clauses.
"""

import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from flowfabric.task.stored_errors.placeholders import HoldBack, NotStored, refuse
from flowfabric.task.stored_errors.records import StoredClass

_DESCRIPTION: Final = "_flowfabric_stored_class"
_ADOPTING: Final = "_flowfabric_stand_ins"


class _Unregistered:
    """The first base class of every substitute exception class.

    It keeps the ``__init_subclass__`` of the other bases from running, since that method might register the
    substitute.
    """

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


class _Missing:
    """A descriptor for an attribute or method that a substitute exception class lacks.

    Reading it from an instance holds the execution back.
    """

    def __init__(self, name: str, hold_back: HoldBack) -> None:
        self._name, self._hold_back = name, hold_back

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        return self if instance is None else refuse(self._hold_back, self._name)


def described_by(kind: type) -> StoredClass | None:
    """Return the stored description of the class that ``kind`` substitutes for, or None for a real class."""
    stored: StoredClass | None = vars(kind).get(_DESCRIPTION)
    return stored


def stand_in(
    stored: StoredClass, bases: Sequence[type], hold_back: HoldBack, original: Callable[[], type | None]
) -> type[BaseException]:
    """Build a class for an exception whose own class does not exist yet or is ambiguous.

    Args:
        stored: the description of the class to replace.
        bases: every existing class that must catch the exception.
        hold_back: the function to call when the handler uses a method that none of the bases has.
        original: a function that finds the real class for ``isinstance``, once its module is imported.
    """
    body: dict[str, Any] = {name: value for name, value in stored.constants.items() if name[0] != "_"}
    for name in stored.methods:
        if name[0] != "_" and not any(hasattr(base, name) for base in bases):
            body[name] = _Missing(f"{stored.name}.{name}", hold_back)
    if stored.mro[0][2] == "name":
        body["__class__"] = property(lambda self: original() or type(self))
    return _subclass(stored, bases, body)


def with_fixed_text(kind: type, stored: StoredClass, text: str) -> type[BaseException]:
    """Build a subclass of an exception class that has a fixed message.

    The subclass is used if the original ``__str__`` or ``__repr__`` needs data that was not stored.
    """
    return _subclass(stored, [kind], _texts(kind, text))


def without_attributes(kind: type, stored: StoredClass, hold_back: HoldBack) -> type[BaseException]:
    """Build a subclass to represent an exception whose class was stored, but none of its attributes."""
    # The `traceback` module reads attributes of these exception classes, so their attributes must stay
    # readable.
    is_shown = issubclass(kind, (AttributeError, ImportError, NameError, SyntaxError))

    def get(error: BaseException, name: str) -> Any:
        if not is_shown and not name.startswith("_") and name not in ("add_note", "with_traceback"):
            refuse(hold_back, f"{stored.name}.{name}")
        return object.__getattribute__(error, name)

    return _subclass(stored, [kind], _texts(kind, "not stored") | {"__getattribute__": get})


def adopt_future_classes(substitute: type, base: type) -> None:
    """Make a substitute class inherit from the real class, if that is created later under ``base``.

    The real class is recognised as a subclass of ``base`` with the same name as the substitute.

    With botocore, ``except client.exceptions.NoSuchKey`` generates the real class only after the exception
    has been raised.
    """
    if _ADOPTING not in vars(base):
        waiting: weakref.WeakSet[type] = weakref.WeakSet()
        previous = vars(base).get("__init_subclass__")

        def adopt(cls: type, /, **options: Any) -> None:
            parent: Any = super(base, cls)
            (previous.__get__(None, cls) if previous else parent.__init_subclass__)(**options)
            for candidate in list(waiting):
                if candidate.__name__ == cls.__name__:
                    # An unrelated class of the same name may have an incompatible layout.
                    with suppress(TypeError):
                        candidate.__bases__ = (_Unregistered, cls, *candidate.__bases__[1:])

        try:
            setattr(base, _ADOPTING, waiting)
        except TypeError:
            # The base is a built-in class, which cannot be modified.
            return
        base.__init_subclass__ = classmethod(adopt)  # type: ignore[assignment]
    vars(base)[_ADOPTING].add(substitute)


def _texts(kind: type, text: str) -> dict[str, Any]:
    body: dict[str, Any] = {"__str__": lambda _: text, "__repr__": lambda _: f"{kind.__name__}({text!r})"}
    if described_by(kind) is None:
        body["__class__"] = property(lambda _: kind)
    return body


def _subclass(stored: StoredClass, bases: Sequence[type], body: dict[str, Any]) -> type[BaseException]:
    module, qualname, _ = stored.mro[0]
    unique = list(dict.fromkeys(bases))
    nearest = [base for base in unique if not any(base in other.__mro__[1:] for other in unique)]
    if not any(issubclass(base, _Unregistered) for base in nearest):
        nearest.insert(0, _Unregistered)
    try:
        substitute = type(qualname.rpartition(".")[2], tuple(nearest), {**body, _DESCRIPTION: stored})
    except Exception as error:
        raise NotStored(f"the class {stored.name} of a caught exception cannot be rebuilt") from error
    substitute.__module__, substitute.__qualname__ = module, qualname
    return substitute
