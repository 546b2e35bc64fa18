"""The limit on the executions of one claim that each need a process of the worker's pool."""

from functools import lru_cache

from flowfabric.core.records import HANDLER, handler_for
from flowfabric.engine.claims.queue_names import kind_in
lazy from flowfabric.contracts.leases import ClaimBatchArgs, ClaimedWork
lazy from flowfabric.engine.claims.arrivals import Candidate


class ProcessLimit:
    """The part of a request's ``process_limit`` that remains after the given claims."""

    def __init__(self, args: ClaimBatchArgs, claims: list[ClaimedWork]) -> None:
        self._queue_kinds = _as_in_queues(frozenset(args.process_kinds))
        self._left = args.process_limit - sum(claim.execution_kind in args.process_kinds for claim in claims)

    @property
    def is_reached(self) -> bool:
        """Whether the claim must end, because the worker has no process for another execution."""
        return self._left <= 0

    def narrow(self, limit: int, scopes: list[str]) -> int:
        """Return the most that a claim with this limit can take from these queues."""
        is_limited = scopes and all(kind_in(scope) in self._queue_kinds for scope in scopes)
        return max(min(limit, self._left), 1) if is_limited else limit

    def admit(self, candidate: Candidate) -> bool:
        """Count the next candidate, or return False if the claim ends before it."""
        if self.is_reached:
            return False
        self._left -= kind_in(candidate.scope) in self._queue_kinds
        return True


@lru_cache(maxsize=64)
def _as_in_queues(kinds: frozenset[str]) -> frozenset[str]:
    return frozenset(handler_for(kind).removeprefix(HANDLER) for kind in kinds)
