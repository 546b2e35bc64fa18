"""What the engine remembers: one struct per kind of record.

A record's key is ``"<kind>/<id>"``. Keys that belong to an execution contain the execution id,
and with it the partition tag, so everything one command writes shares a partition.

The rule this module keeps: nested values are frozen and containers are replaced, never changed
in place. A shallow copy of a record is therefore a full copy. Fields are only ever added, with
a default, so that records written by another version can be read.
"""

from flowfabric.core.records.base import *
from flowfabric.core.records.budgets import *
from flowfabric.core.records.children import *
from flowfabric.core.records.declarations import *
from flowfabric.core.records.executions import *
from flowfabric.core.records.flows import *
from flowfabric.core.records.forks import *
from flowfabric.core.records.journal import *
from flowfabric.core.records.keyring import *
from flowfabric.core.records.operators import *
from flowfabric.core.records.outbox import *
from flowfabric.core.records.overrides import *
from flowfabric.core.records.quotas import *
from flowfabric.core.records.schedules import *
from flowfabric.core.records.streams import *
from flowfabric.core.records.suspensions import *
from flowfabric.core.records.workers import *
