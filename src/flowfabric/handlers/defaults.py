"""The parameter defaults that a handler's declaration publishes for the web page's forms."""

import ast
import inspect
from collections.abc import Callable
from decimal import Decimal
from enum import Enum
from functools import cache
from typing import Any, Final

from flowfabric.handlers.parameters import Parameters
from flowfabric.handlers.signatures import underlying_function
from flowfabric.util.redaction import mask

CHARS_MAX: Final = 200


def shown_defaults(function: Callable[..., Any], parameters: Parameters) -> dict[str, str]:
    """Return the text of each default that is a boolean, a published choice, or a literal number or text.

    Any other value may come from the environment, and so be a secret or differ between workers.
    """
    shown, literals = {}, cache(lambda: _literals(function))
    for name, parameter in parameters.named.items():
        value = parameters.fields.get(name, parameter).default
        is_choice = isinstance(value, Enum) and '"enum":' in parameters.schema_of(name)
        value = value.value if isinstance(value, Enum) else value
        if type(value) not in (str, bool, int, float, Decimal):
            continue
        text = str(value).lower() if type(value) is bool else str(value)
        if not (is_choice or type(value) is bool or {text, text.removeprefix("-")} & literals()):
            continue
        is_secret = mask(assignment := f"{name}={value!r}") != assignment
        is_secret = is_secret or '"format":"password"' in parameters.schema_of(name)
        if 0 < len(text) <= CHARS_MAX and text.isprintable() and not is_secret:
            shown[name] = text
    return shown


def _literals(function: Callable[..., Any]) -> set[str]:
    """Return the text of each constant in a function's signature, or none if its source is unavailable."""
    try:
        source = inspect.getsource(underlying_function(function))
        tree = ast.parse(f"if True:\n{source}" if source[:1].isspace() else source)
    except Exception:  # noqa: BLE001 - the file may be missing, or have changed in any way since its import
        return set()
    signature = next((node for node in ast.walk(tree) if isinstance(node, ast.arguments)), ast.Pass())
    return {str(node.value) for node in ast.walk(signature) if isinstance(node, ast.Constant)}
