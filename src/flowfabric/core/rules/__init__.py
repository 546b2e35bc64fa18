"""The rules: one module per subject. Importing this package registers all of them.

Unless its answer has a form for it, a rule raises ``NotFound`` when what it names does not exist in the
caller's namespace, and ``InvalidInput`` when it names another namespace.
"""
# ruff: noqa: F401 - imported for their effect

from flowfabric.core.rules import (
    admission,
    attributes,
    branches,
    bulk,
    children,
    compat,
    declarations,
    forks,
    journal,
    keyring,
    lanes,
    notes,
    outbox,
    reindex,
    replays,
    retention,
    streams,
    submissions,
    tallies,
    waiters,
    workers,
)
from flowfabric.core.rules.budgets import costs, reservations, usage
from flowfabric.core.rules.budgets import manage as budgets
from flowfabric.core.rules.budgets import settings as budget_settings
from flowfabric.core.rules.executions import block, cancel, complete, delay, history, read
from flowfabric.core.rules.flows import edges, graph, joins, submit
from flowfabric.core.rules.flows import members as flows
from flowfabric.core.rules.leases import claim, grants, renew, stopped
from flowfabric.core.rules.quotas import manage as quotas
from flowfabric.core.rules.quotas import settings as quota_settings
from flowfabric.core.rules.rollback import compensations
from flowfabric.core.rules.rollback import forks as shared_compensations
from flowfabric.core.rules.schedules import manage as schedules
from flowfabric.core.rules.schedules import settings as schedule_settings
from flowfabric.core.rules.schedules import ticks
from flowfabric.core.rules.shared import idempotency, operator_log
from flowfabric.core.rules.signals import approvals, deliver, questions, timeouts
from flowfabric.core.rules.suspensions import resume, suspend, waitpoints
