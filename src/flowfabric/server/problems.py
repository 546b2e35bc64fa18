"""Errors as HTTP answers: one table from wire codes to statuses, and one envelope.

The envelope always has ``error``, the code with its detail; where a class of errors says so, it has
``kind`` and ``retryable``. ``code``, ``message`` and ``details`` let a client of ours raise the very
error that was raised here.

- Refused, contended, limited and failed never share a status with one another.
- What a store says about itself never reaches a client: a fault of the server has its code and a
  sentence of ours.
"""

from __future__ import annotations

import logging
from typing import Any, Final

import msgspec

from flowfabric import errors

log = logging.getLogger("flowfabric.server")

OWN_KINDS: Final = frozenset(
    {
        "active_attempt_exists",
        "budget_attach_conflict",
        "budget_exceeded",
        "budget_soft_exceeded",
        "cycle_detected",
        "dependency_already_exists",
        "execution_already_in_flow",
        "execution_not_terminal",
        "flow_already_terminal",
        "max_replays_exhausted",
        "not_runnable",
        "quota_attach_conflict",
        "replay_not_allowed",
        "rotation_conflict",
        "self_referencing_edge",
        "terminal",
        "waitpoint_already_exists",
    }
)
"""Refusals whose code is their kind."""
SATISFIED: Final = ("already_satisfied", "stream_already_closed", "lease_expired", "lease_revoked")
"""State refusals that clients know by one word: what was asked for is so, or over, already."""
CONTENDED: Final = (
    "execution_not_active",
    "execution_not_eligible",
    "execution_not_in_eligible_set",
    "execution_not_reclaimable",
    "no_active_lease",
    "waitpoint_not_found",
)
"""Refusals that are answered as contention: another caller was faster, and may be again."""
INPUT_LIMITS: Final = ("signal_limit_exceeded", "flow_too_large")
"""Caps that a request breaks by what it asks for; waiting does not help."""
STORE_KINDS: Final = {"store_timeout": "timeout", "store_corrupt": "protocol"}
RETRY_AFTER_S: Final = 1
FAULTS: Final = 500
"""Statuses from here on are faults of the server. What they tell is in its log, not in the answer."""


class Problem(msgspec.Struct, frozen=True):
    """What a failed request is answered with."""

    status: int
    body: dict[str, Any]
    is_plain: bool = False
    """Whether the answer is the bare sentence instead of the envelope."""

    @property
    def is_fault(self) -> bool:
        """Whether it is the server's fault and not the client's."""
        return self.status >= FAULTS

    @property
    def headers(self) -> dict[str, str]:
        """When to come back, where that helps."""
        return {"Retry-After": str(RETRY_AFTER_S)} if self.status in (429, 503) else {}

    @property
    def media_type(self) -> str:
        """The form of what ``encode`` returns."""
        return "text/plain; charset=utf-8" if self.is_plain else "application/json"

    def encode(self) -> bytes:
        """The envelope as JSON, or the sentence alone."""
        return str(self.body["error"]).encode() if self.is_plain else msgspec.json.encode(self.body)


def problem_of(error: errors.FlowFabricError) -> Problem:
    """The answer to a request that ended with this error."""
    if isinstance(error, errors.StoreReplaced):
        # This process ends for that, and its successor has the new store: clients have to wait for it.
        error = errors.StoreUnreachable()
    status, kind, retryable = _class_of(error)
    body: dict[str, Any] = {"error": _headline(error)}
    if kind is not None:
        body["kind"] = kind
    if retryable is not None:
        body["retryable"] = retryable
    details = error.details if status < FAULTS else {}
    message = error.message if status < FAULTS else error.default_message
    code = error.code
    if isinstance(error, errors.StoreUnreachable) and code != errors.StoreUnreachable.code:
        # Clients that do not know the narrower word must learn all the same that asking again may help.
        body["fault"], code = code, errors.StoreUnreachable.code
    return Problem(status, {**body, "code": code, "message": message, "details": details})


def report(error: Exception, what: str, *, log_known: bool = True) -> Problem:
    """The answer to ``what``, which has raised this. A fault of the server goes to its log in full.

    Batches log only what is unexpected: a store that is away would give a line for each of their commands.
    """
    if isinstance(error, Refused):
        return error.problem
    if not isinstance(error, errors.FlowFabricError):
        log.error("%s failed unexpectedly", what, exc_info=error)
        return Problem(500, {"error": "internal error", "retryable": False})
    problem = problem_of(error)
    if log_known and problem.is_fault:
        log.warning("%s failed: %s", what, error)
    return problem


def _class_of(error: errors.FlowFabricError) -> tuple[int, str | None, bool | None]:
    """The status, the kind and whether to try again, by the first row that fits."""
    code = error.code
    rows = (
        (code in OWN_KINDS, 409, code, False),
        (code in SATISFIED, 409, "already_satisfied", False),
        (code in CONTENDED or isinstance(error, errors.Contention), 409, "contention", True),
        (isinstance(error, errors.NotFound), 404, None, None),
        (isinstance(error, errors.Unauthorized), 403, None, None),
        (code in INPUT_LIMITS or isinstance(error, errors.InvalidInput), 400, None, None),
        (isinstance(error, errors.Conflict), 409, "conflict", False),
        (isinstance(error, errors.StateRefusal), 409, "state_conflict", False),
        (isinstance(error, errors.RetryExhausted), 500, code, False),
        (isinstance(error, errors.LimitExceeded), 429, code, True),
        (isinstance(error, errors.Unavailable), 503, "unavailable", False),
        (isinstance(error, errors.StoreUnreachable), 500, "transport", True),
        (isinstance(error, errors.StoreError), 500, STORE_KINDS.get(code, "other"), error.retryable),
    )
    return next((row[1:] for row in rows if row[0]), (500, None, None))


def _headline(error: errors.FlowFabricError) -> str:
    """The code, followed by what was wrong where the code alone does not say it."""
    if isinstance(error, errors.NotFound):
        return f"not found: {error.code.removesuffix('_not_found').replace('_', ' ')}"
    if isinstance(error, errors.InvalidInput) and error.rule:
        return f"{error.code}: {error.field}: {error.rule}" if error.field else f"{error.code}: {error.rule}"
    return error.code


class Refused(Exception):
    """A request that ends here, with the answer it gets."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.body["error"])
        self.problem = problem


def refused(status: int, error: str, **more: Any) -> Refused:
    """A refusal that stands for no error of the engine."""
    return Refused(Problem(status, {"error": error, **more}))


def access_ended() -> Refused:
    """The refusal of a request whose token ended while it was open."""
    return refused(401, "the token has expired, or was removed or changed; send the request with a valid one")
