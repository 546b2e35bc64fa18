"""The tenant of the run whose code is executing, which the submissions of that code inherit."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

run_tenant: Final[ContextVar[str | None]] = ContextVar("flowfabric_tenant", default=None)


class ProcessTenant:
    """The tenant of the one call that a pool process is serving. It applies even without a context."""

    name: str | None = None


def current_tenant() -> str | None:
    """Return the tenant of the run whose code is calling, or None."""
    return run_tenant.get() or ProcessTenant.name


def call_for_tenant(tenant: str, function: Callable[..., Any], /, *args: Any) -> Any:
    """Call a function as the code of a tenant's run, in a thread that also serves other runs."""
    token = run_tenant.set(tenant)
    try:
        return function(*args)
    finally:
        run_tenant.reset(token)
