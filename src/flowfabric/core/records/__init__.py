"""The records that the engine stores, with one struct per kind of record.

A record's key is ``"<kind>/<id>"``. The keys of an execution's records contain the execution id, and
therefore its partition tag, so all records that one command writes share a partition.

Nested values are frozen, and containers are replaced rather than mutated, so a shallow copy of a record is
a full copy. Fields are only ever added, and always with a default, so that records written by another
version remain readable.
"""

from flowfabric.core.records.base import *
from flowfabric.core.records.budgets import *
from flowfabric.core.records.children import *
from flowfabric.core.records.declarations import *
from flowfabric.core.records.executions import *
from flowfabric.core.records.failing import *
from flowfabric.core.records.flows import *
from flowfabric.core.records.forks import *
from flowfabric.core.records.journal import *
from flowfabric.core.records.keyring import *
from flowfabric.core.records.locks import *
from flowfabric.core.records.logs import *
from flowfabric.core.records.operators import *
from flowfabric.core.records.outbox import *
from flowfabric.core.records.overrides import *
from flowfabric.core.records.quotas import *
from flowfabric.core.records.retention import *
from flowfabric.core.records.rounds import *
from flowfabric.core.records.schedules import *
from flowfabric.core.records.shares import *
from flowfabric.core.records.streams import *
from flowfabric.core.records.suspensions import *
from flowfabric.core.records.tallies import *
from flowfabric.core.records.wait_repairs import *
from flowfabric.core.records.workers import *
