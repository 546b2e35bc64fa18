"""Base classes of all contracts: ``Command``, ``Outcome`` and ``Value``.

A command describes a request and names its result type, so ``await engine.execute(command)`` is typed.
An outcome describes a result; its tag is the variant's name on the wire. Subclasses of all three are
automatically frozen and keyword-only.
"""

from annotationlib import Format, get_annotate_from_class_namespace
from contextlib import suppress
from typing import Any, dataclass_transform

import msgspec


class FrozenMeta(msgspec.StructMeta):
    """Metaclass that makes every contract struct frozen and keyword-only.

    The structs cannot be part of a reference cycle, so it also disables garbage collector tracking.
    """

    def __new__(mcls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        """Create the struct class, defaulting to ``frozen=True``, ``kw_only=True`` and ``gc=False``."""
        # msgspec would evaluate the annotations in a way that allows undefined names, and is far slower.
        if annotate := get_annotate_from_class_namespace(namespace):
            with suppress(NameError):
                namespace["__annotations__"] = annotate(Format.VALUE)
        options = {"frozen": True, "kw_only": True, "gc": False, **options}
        return super().__new__(mcls, name, bases, namespace, **options)


# ``dataclass_transform`` describes the metaclass's effect to type checkers; msgspec does not need it.
@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(msgspec.field,))
class Command[Result](msgspec.Struct, frozen=True, kw_only=True, metaclass=FrozenMeta):
    """A request to the engine. ``Result`` is the type that ``Engine.execute`` returns for it."""

    def validate(self) -> None:
        """Check the rules that span several fields.

        Raises:
            InvalidInput: a combination of fields is not allowed.
        """


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(msgspec.field,))
class Outcome(msgspec.Struct, frozen=True, kw_only=True, metaclass=FrozenMeta):
    """The result of a command. Subclasses set ``tag`` to the variant's name on the wire."""


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(msgspec.field,))
class Value(msgspec.Struct, frozen=True, kw_only=True, metaclass=FrozenMeta):
    """A nested part of a command or outcome, or the result of a read."""
