"""Sentry's scopes, which are mutable objects that a copied context shares with its original.

These functions do nothing unless the program has imported version 2 or later of Sentry's SDK.
"""

import sys
from typing import Any, Final, NamedTuple

SENTRY: Final = "sentry_sdk"


class Scopes(NamedTuple):
    """The two scopes that Sentry keeps in context variables."""

    isolation: Any
    current: Any


def current_scopes() -> Scopes | None:
    """Return the scopes of the current context."""
    scope: Any = getattr(sys.modules.get(SENTRY), "Scope", None)
    if not hasattr(scope, "set_isolation_scope"):
        return None
    return Scopes(scope.get_isolation_scope(), scope.get_current_scope())


def use_scopes(scopes: Scopes | None) -> None:
    """Share the scopes of another context of the same run."""
    if scopes is not None:
        scopes.isolation.set_isolation_scope(scopes.isolation)
        scopes.current.set_current_scope(scopes.current)


def fork_scopes() -> None:
    """Give the current context its own copy of the scopes, without the breadcrumbs of earlier work."""
    if (shared := current_scopes()) is not None:
        use_scopes(own := Scopes(shared.isolation.fork(), shared.current.fork()))
        own.isolation.clear_breadcrumbs()
