"""Translations: operations that the contracts name and that apps, workers and duties never send.

Each checks its own arguments, calls what the main rules call, and words the answer in its own way.
No other module depends on them, so the engine can be understood without reading them.
"""

from flowfabric.core.rules.compat import admin as administration
from flowfabric.core.rules.compat import executions, flows
from flowfabric.core.rules.compat import leases as claims

__all__ = ["administration", "claims", "executions", "flows"]
