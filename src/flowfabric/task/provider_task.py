"""The task that a dependency provider gets: the attributes of the running execution, without its calls."""

from datetime import datetime
from typing import Any, NoReturn

import msgspec

from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.tenants import tenant_of
from flowfabric.core.cron import scheduled_time
from flowfabric.core.payloads.merge_patch import EMPTY_DOCUMENT
from flowfabric.errors import InvalidInput
from flowfabric.task.task import Task


class ProviderTask:
    """The attributes of ``Task`` as they are when the handler starts.

    A provider runs outside the handler's event order, so a call of it could not be journalled.
    """

    ending = None

    def __init__(self, claim: ClaimedWork) -> None:
        self.execution_id, self.kind, self.lane = claim.execution_id, claim.execution_kind, claim.lane_id
        self.tags, self.version, self.lock = claim.tags, claim.version, claim.lock
        self.tenant = tenant_of(claim.tags)
        self.attempt, self.resumed = claim.attempt_index, claim.resumed
        self.idempotency_key = claim.idempotency_key
        self.fence = claim.lease_id, claim.lease_epoch, claim.attempt_id
        self.notes = msgspec.json.decode(claim.notes or EMPTY_DOCUMENT, type=dict[str, Any])

    @property
    def scheduled_at(self) -> datetime | None:
        """See ``Task.scheduled_at``."""
        return scheduled_time(self.tags)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(Task, name):
            raise AttributeError(f"the task has no attribute {name!r}")

        def refuse(*_args: object, **_kwargs: object) -> NoReturn:
            raise InvalidInput(
                f"task.{name} cannot be used through a provider's task, which has only attributes such as "
                "execution_id and tags. Use the handler's own task instead.",
                field="task",
            )

        return refuse if callable(getattr(Task, name)) else refuse()
