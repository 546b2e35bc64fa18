"""HTTP error responses: the mapping from error codes to statuses, and the JSON error envelope.

The envelope always has the field ``error``, which holds the error code and sometimes a short explanation.
Some classes of error add ``kind`` and ``retryable``. The fields ``code``, ``message`` and ``details`` let the
Python client re-raise the original error.

- A client can distinguish between refused commands, contention, exceeded limits and server faults.
- A store's own error text never reaches a client. A server fault is reported with its code and default
  message only.
"""

import logging
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.util.redaction import mask
lazy from flowfabric.server.auth import Grant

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
"""Error codes that are also used as the response's ``kind``."""
SATISFIED: Final = ("already_satisfied", "stream_already_closed", "lease_expired", "lease_revoked")
"""The error codes that are reported with the kind ``already_satisfied``.

Either the requested state has already been reached, or the stream or lease in question has already ended.
"""
CONTENDED: Final = (
    "execution_not_active",
    "execution_not_eligible",
    "execution_not_in_eligible_set",
    "execution_not_reclaimable",
    "no_active_lease",
    "waitpoint_not_found",
)
"""The error codes that mean that another caller won a race. They are reported as contention."""
INPUT_LIMITS: Final = ("signal_limit_exceeded", "flow_too_large")
"""The errors for limits that the request's own content exceeds, so that retrying later does not help."""
STORE_KINDS: Final = {"store_timeout": "timeout", "store_corrupt": "protocol"}
RETRY_AFTER_S: Final = 1
FAULT_STATUS_MIN: Final = 500
"""The lowest status that means a server fault. A fault's details are logged, not sent to the client."""


class Problem(msgspec.Struct, frozen=True):
    """The status and body of an error response."""

    status: int
    body: dict[str, Any]
    is_plain: bool = False
    """Whether to send only the ``error`` text, as plain text, instead of the JSON envelope."""

    @property
    def is_fault(self) -> bool:
        """Whether this is a server error (5xx) rather than a client error."""
        return self.status >= FAULT_STATUS_MIN

    @property
    def headers(self) -> dict[str, str]:
        """The ``Retry-After`` header for a 429 or 503 response, and no headers otherwise."""
        return {"Retry-After": str(RETRY_AFTER_S)} if self.status in (429, 503) else {}

    @property
    def media_type(self) -> str:
        """The content type of the encoded body."""
        return "text/plain; charset=utf-8" if self.is_plain else "application/json"

    def encode(self) -> bytes:
        """Return the body: the JSON envelope, or only the error text if ``is_plain`` is set."""
        return str(self.body["error"]).encode() if self.is_plain else msgspec.json.encode(self.body)


def problem_of(error: errors.FlowFabricError, *, is_control_plane: bool = True) -> Problem:
    """Return the error response for a FlowFabric error.

    The control plane calls every ``CONTENDED`` error retryable, for the sake of workers that compete for a
    claim. Other clients are told whether repeating the request can help.
    """
    if isinstance(error, errors.StoreReplaced):
        # This process is about to exit, and the restarted server will open the new store. Report the store as
        # unreachable, so that clients wait and retry.
        error = errors.StoreUnreachable()
    status, kind, retryable = _classify(error)
    if error.code in CONTENDED and not is_control_plane:
        retryable = error.retryable
    body: dict[str, Any] = {"error": mask(_headline(error))}
    if kind is not None:
        body["kind"] = kind
    if retryable is not None:
        body["retryable"] = retryable
    details = {
        name: mask(detail) if name in ("reason", "rule", "value") and isinstance(detail, str) else detail
        for name, detail in (error.details if status < FAULT_STATUS_MIN else {}).items()
    }
    message = mask(error.message) if status < FAULT_STATUS_MIN else error.default_message
    code = error.code
    if isinstance(error, errors.StoreUnreachable) and code != errors.StoreUnreachable.code:
        # Send the generic code, so that a client that does not recognise the more specific code still sees a
        # retryable error.
        body["fault"], code = code, errors.StoreUnreachable.code
    return Problem(status, {**body, "code": code, "message": message, "details": details})


def report(
    error: Exception, action: str, *, log_known: bool = True, is_control_plane: bool = True
) -> Problem:
    """Return the error response for an exception raised by ``action``, and log server faults in full.

    Batch routes pass ``log_known=False`` to log only unexpected errors: otherwise an unreachable store would
    produce one log line per command.
    """
    if isinstance(error, Refused):
        return error.problem
    if not isinstance(error, errors.FlowFabricError):
        log.error("%s failed unexpectedly", action, exc_info=error)
        return Problem(500, {"error": "internal error", "retryable": False})
    problem = problem_of(error, is_control_plane=is_control_plane)
    if log_known and problem.is_fault:
        log.warning("%s failed: %s", action, error)
    return problem


def _classify(error: errors.FlowFabricError) -> tuple[int, str | None, bool | None]:
    """Return the HTTP status, the ``kind`` and the ``retryable`` flag of an error's response.

    The conditions are tried in order, and the first match decides.
    """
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
    """Return the envelope's ``error`` text: the code, plus details if the code alone is not enough."""
    if isinstance(error, errors.NotFound):
        return f"not found: {error.code.removesuffix('_not_found').replace('_', ' ')}"
    if isinstance(error, errors.InvalidInput) and error.rule:
        return f"{error.code}: {error.field}: {error.rule}" if error.field else f"{error.code}: {error.rule}"
    return error.code


class Refused(Exception):
    """An exception that ends a request with the given error response."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.body["error"])
        self.problem = problem


def refused(status: int, error: str, **fields: Any) -> Refused:
    """Return a ``Refused`` for an HTTP-level error that has no corresponding engine error."""
    return Refused(Problem(status, {"error": mask(error), **fields}))


def access_ended(grant: Grant | None) -> Refused:
    """Return the 401 error for a request whose token or user lost its rights while it was in progress."""
    if grant is not None and grant.entry.principal.is_user:
        return refused(401, "the user's rights were removed or changed; send the request again")
    return refused(401, "the token has expired, or was removed or changed; send the request with a valid one")
