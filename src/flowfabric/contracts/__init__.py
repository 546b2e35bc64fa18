"""The engine's commands, their outcomes and the value types that they use.

Only the classes that the reference lists are public.

Each subject has its own module, and this package re-exports their names. To add a name, define it in
its subject's module; an alias or a constant needs an annotation, as in ``Tag: TypeAlias = ...`` and
``LIMIT: Final = ...``. To add a module, add its import below for type checkers. At run time, modules
are discovered automatically and imported when one of their names is first used, because ``lazy import`` has
no form with a star.
"""

from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Final

lazy from flowfabric.util.discovery import submodule_names

if TYPE_CHECKING:
    from flowfabric.contracts.backend import *
    from flowfabric.contracts.base import *
    from flowfabric.contracts.blocking import *
    from flowfabric.contracts.branches import *
    from flowfabric.contracts.budgets import *
    from flowfabric.contracts.bulk import *
    from flowfabric.contracts.children import *
    from flowfabric.contracts.conditions import *
    from flowfabric.contracts.counts import *
    from flowfabric.contracts.cursors import *
    from flowfabric.contracts.declarations import *
    from flowfabric.contracts.deletions import *
    from flowfabric.contracts.demand import *
    from flowfabric.contracts.events import *
    from flowfabric.contracts.executions import *
    from flowfabric.contracts.explaining import *
    from flowfabric.contracts.failing import *
    from flowfabric.contracts.filters import *
    from flowfabric.contracts.flows import *
    from flowfabric.contracts.forks import *
    from flowfabric.contracts.handles import *
    from flowfabric.contracts.history import *
    from flowfabric.contracts.ids import *
    from flowfabric.contracts.inputs import *
    from flowfabric.contracts.journal import *
    from flowfabric.contracts.key_templates import *
    from flowfabric.contracts.keyring import *
    from flowfabric.contracts.lanes import *
    from flowfabric.contracts.leases import *
    from flowfabric.contracts.limits import *
    from flowfabric.contracts.locks import *
    from flowfabric.contracts.logs import *
    from flowfabric.contracts.notes import *
    from flowfabric.contracts.overlap import *
    from flowfabric.contracts.overrides import *
    from flowfabric.contracts.partitions import *
    from flowfabric.contracts.policy import *
    from flowfabric.contracts.questions import *
    from flowfabric.contracts.quotas import *
    from flowfabric.contracts.reads import *
    from flowfabric.contracts.replies import *
    from flowfabric.contracts.retention import *
    from flowfabric.contracts.rollback import *
    from flowfabric.contracts.rounds import *
    from flowfabric.contracts.runs import *
    from flowfabric.contracts.schedules import *
    from flowfabric.contracts.signals import *
    from flowfabric.contracts.spending import *
    from flowfabric.contracts.states import *
    from flowfabric.contracts.steps import *
    from flowfabric.contracts.streams import *
    from flowfabric.contracts.suspensions import *
    from flowfabric.contracts.tags import *
    from flowfabric.contracts.tallies import *
    from flowfabric.contracts.tenants import *
    from flowfabric.contracts.waivers import *
    from flowfabric.contracts.workers import *
else:
    _HELPERS: Final = frozenset({
        "check", "cron", "durations", "member_errors", "options", "packed", "pages", "predicates", "schema",
        "wire", "words", "zero_limits",
    })  # fmt: skip
    """Helper modules, whose names this package does not re-export."""

    _INTERNAL: Final = frozenset({
        "Detail", "EventsLimit", "FrozenMeta", "Lanes", "NewExecutions", "PayloadSchema", "Result",
        "STATE_GROUPS", "TRACE_TAGS", "Tag", "WorkerTtlMs", "count_tags", "family_of", "hyphenate",
        "minted_at_ms", "normal_word", "parse_state", "plain_text", "require_run_tags", "state_condition",
        "state_word", "tags_to_match", "tenant_name", "tenant_of",
    })  # fmt: skip
    """Internal names that subject modules define but that are left out of ``__all__``."""

    def __getattr__(name: str) -> object:
        value = _public_names() if name == "__all__" else _find(name)
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*__getattr__("__all__"), *globals()})

    @cache
    def _subjects() -> tuple[str, ...]:
        return tuple(name for name in submodule_names(__name__) if name not in _HELPERS)

    def _find(name: str) -> object:
        """Import and return a submodule, or a name that a subject's module has."""
        if name in _HELPERS or name in _subjects():
            return import_module(f"{__name__}.{name}")
        for subject in _subjects():
            if hasattr(module := import_module(f"{__name__}.{subject}"), name):
                return getattr(module, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def _public_names() -> list[str]:
        """Return the sorted public names of all subject modules, for ``__all__``."""
        names: set[str] = set()
        for subject in _subjects():
            module = import_module(f"{__name__}.{subject}")
            names.update(module.__annotations__)
            names.update(
                name
                for name, value in vars(module).items()
                if getattr(value, "__module__", "") == module.__name__
            )
        return sorted(name for name in names - _INTERNAL if not name.startswith("_"))
