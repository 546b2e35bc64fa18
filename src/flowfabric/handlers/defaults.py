"""The defaults of a handler's parameters that its declaration publishes, for people who fill in a form."""

from __future__ import annotations

import ast
import inspect
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from flowfabric.handlers.signatures import underlying_function
from flowfabric.util.redaction import mask

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.handlers.parameters import Parameters

CHARS_MAX: Final = 200


def shown_defaults(function: Callable[..., Any], parameters: Parameters) -> dict[str, str]:
    """Return the text of each default that is a number, a boolean, an enum's member or a literal text.

    A text that is not written in the signature may be a secret from the environment, so it is left out.
    """
    shown = {}
    for name, parameter in parameters.named.items():
        value = parameters.fields.get(name, parameter).default
        if type(value) is str and value not in _literals(function):
            continue
        value = value.value if isinstance(value, Enum) else value
        if type(value) not in (str, bool, int, float, Decimal):
            continue
        text = str(value).lower() if type(value) is bool else str(value)
        is_secret = mask(assignment := f"{name}={value!r}") != assignment
        is_secret = is_secret or '"format":"password"' in parameters.schema_of(name)
        if 0 < len(text) <= CHARS_MAX and text.isprintable() and not is_secret:
            shown[name] = text
    return shown


def _literals(function: Callable[..., Any]) -> list[object]:
    """Return the constants in a function's signature, or none if its source is unavailable."""
    try:
        source = inspect.getsource(underlying_function(function))
        tree = ast.parse(f"if True:\n{source}" if source[:1].isspace() else source)
    except Exception:  # noqa: BLE001 - the file may be missing, or have changed in any way since its import
        return []
    signature = next((node for node in ast.walk(tree) if isinstance(node, ast.arguments)), ast.Pass())
    return [node.value for node in ast.walk(signature) if isinstance(node, ast.Constant)]
