"""Each remote worker's latest claim reply, so that a resent claim gets the leases that it has already taken.

A batch of claims has no single record that could keep its request id, so the replies are kept in memory.
Missing one, for example on another server, only leaves its executions idle until their leases expire.
"""

import asyncio
import time
from collections import OrderedDict
from typing import Final

lazy from flowfabric.contracts.leases import ClaimBatchArgs, ClaimedWork
lazy from flowfabric.core.work import Envelope

KEPT_S: Final = 60.0
WORKERS_MAX: Final = 1_024
"""The number of workers whose replies are kept. The oldest replies are dropped first."""


class ClaimReply:
    """The claims that one request has taken. A resend holds ``lock`` to wait for the original request."""

    def __init__(self, args: ClaimBatchArgs, request_id: str) -> None:
        self.request = request_id, args
        self.asked_at = time.monotonic()
        self.lock = asyncio.Lock()
        self.claims: tuple[ClaimedWork, ...] = ()


class ClaimReplies:
    """The latest claim reply of each worker."""

    def __init__(self) -> None:
        self._latest: OrderedDict[tuple[str | None, str, str], ClaimReply] = OrderedDict()

    def reply_to(self, args: ClaimBatchArgs, envelope: Envelope) -> ClaimReply:
        """Return the reply to a request, which is empty unless the same caller has sent it before."""
        worker = envelope.namespace, envelope.actor, args.worker_instance_id
        reply = self._latest.get(worker)
        if reply is None or reply.request != (envelope.request_id, args):
            reply = self._latest[worker] = ClaimReply(args, envelope.request_id)
            self._latest.move_to_end(worker)
            oldest = reply.asked_at - KEPT_S
            while len(self._latest) > WORKERS_MAX or next(iter(self._latest.values())).asked_at < oldest:
                self._latest.popitem(last=False)
        return reply
