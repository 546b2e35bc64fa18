"""Django's lazy translations, stored as the call that made them.

Their text is not known yet: it depends on the language that is active when it is read, and for
``ngettext_lazy`` on the number that it is formatted with.
"""

from __future__ import annotations

import importlib
from typing import Any, Final

LAZY_TEXT: Final = "lazy text"
"""The tag of the stored form."""

_MODULE: Final = "django.utils.translation"
_FUNCTIONS: Final = {name: f"{name}_lazy" for name in ("gettext", "pgettext", "ngettext", "npgettext")}
"""Stored data calls no other function. ``format_lazy`` would let a stored template read any attribute."""


def is_lazy(value: Any) -> bool:
    """Whether this is a proxy that Django's ``lazy`` has made."""
    return (type(value).__module__, type(value).__name__) == ("django.utils.functional", "__proxy__")


def lazy_call(value: Any) -> list[Any] | None:
    """Return the name, arguments and keywords that make a lazy text again; None for another lazy value."""
    rebuild, parts = value.__reduce__()
    if rebuild.__name__ == "_lazy_number_unpickle":
        function, _, number, keywords = parts
        arguments, keywords = (), keywords | {"number": number}
    else:
        function, arguments, keywords = parts[:3]
    name = getattr(function, "__name__", "")
    is_known = name in _FUNCTIONS and function.__module__ == _MODULE
    return [name, list(arguments), keywords] if is_known else None


def evaluated(value: Any) -> Any:
    """Return the value that a proxy stands for now."""
    function, arguments, keywords = value.__reduce__()[1][:3]
    return function(*arguments, **keywords)


def build_lazy_text(name: str, arguments: list[Any], keywords: dict[str, Any]) -> Any:
    """Make the lazy text that ``lazy_call`` has described."""
    return getattr(importlib.import_module(_MODULE), _FUNCTIONS[name])(*arguments, **keywords)
