"""Django's lazy translations, stored as the calls that created them.

Their text is not known when they are stored. It depends on the active language at the time of use, and for
``ngettext_lazy`` on the number that the text is formatted with.
"""

import importlib
from typing import Any, Final

LAZY_TEXT: Final = "lazy text"
"""The tag of a stored lazy translation."""

_MODULE: Final = "django.utils.translation"
_FUNCTIONS: Final = {name: f"{name}_lazy" for name in ("gettext", "pgettext", "ngettext", "npgettext")}
"""The only Django functions that may be called to rebuild a stored translation.

``format_lazy`` is excluded, because a stored format string could read any attribute.
"""


def is_lazy(value: Any) -> bool:
    """Return whether a value is a proxy created by Django's ``lazy``."""
    return (type(value).__module__, type(value).__name__) == ("django.utils.functional", "__proxy__")


def lazy_call(value: Any) -> list[Any] | None:
    """Return the name, arguments and keywords that recreate a lazy translation, or None for other proxies."""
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
    """Evaluate a lazy proxy and return its current value."""
    function, arguments, keywords = value.__reduce__()[1][:3]
    return function(*arguments, **keywords)


def build_lazy_text(name: str, arguments: list[Any], keywords: dict[str, Any]) -> Any:
    """Recreate the lazy translation that ``lazy_call`` described."""
    return getattr(importlib.import_module(_MODULE), _FUNCTIONS[name])(*arguments, **keywords)
