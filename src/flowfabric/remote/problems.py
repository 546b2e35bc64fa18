"""Converting a server's error responses and transport failures to FlowFabric errors."""

import ssl
from http import HTTPStatus
from typing import Any, Final

import httpx

from flowfabric import errors

_BY_STATUS: Final[dict[int, type[errors.FlowFabricError]]] = {
    400: errors.InvalidInput,
    401: errors.Unauthorized,
    403: errors.Unauthorized,
    404: errors.Unavailable,
    408: errors.StoreTimeout,
    413: errors.PayloadTooLarge,
    415: errors.Unavailable,
    422: errors.InvalidInput,
    429: errors.ResourceExhausted,
    502: errors.StoreUnreachable,
    503: errors.StoreUnreachable,
    504: errors.StoreTimeout,
}
"""The error class for each HTTP status, used for responses that have no FlowFabric error code.

Such responses come from the server's authentication middleware or from a proxy.
"""


RETRYABLE: Final = frozenset({429, 502, 503, 504})
"""The statuses that are retryable by default, when the response has no ``retryable`` field."""


def may_succeed_later(status: int, body: Any) -> bool:
    """Return whether a request is worth retrying. The response's ``retryable`` field overrides the status.

    A server that is shutting down marks its refusal as not retryable, but another server may take the retry.

    >>> may_succeed_later(503, {}), may_succeed_later(503, {"retryable": False})
    (True, False)
    """
    problem = body if isinstance(body, dict) else {}
    if status == HTTPStatus.SERVICE_UNAVAILABLE and problem.get("error") == "shutting down":
        return True
    retryable = problem.get("retryable")
    return retryable if isinstance(retryable, bool) else status in RETRYABLE


def error_of(status: int, body: Any) -> errors.FlowFabricError:
    """Return the exception for an HTTP error response, given its status and decoded body.

    If a newer server sends an error code that is unknown to this client, the exception has the base class of
    the code's error family, and its details include the code.
    """
    problem = body if isinstance(body, dict) else {}
    code = str(problem.get("code", ""))
    details = problem.get("details")
    named = {str(k): str(v) for k, v in details.items()} if isinstance(details, dict) else {}
    kind = errors.error_for_code(str(problem.get("fault", ""))) or errors.error_for_code(code)
    # A gateway's error may also have a ``code``, so check for the other fields of a FlowFabric error too.
    is_from_engine = bool(code) and isinstance(details, dict) and problem.keys() >= {"error", "message"}
    if kind is None:
        kind = _family_of(status, problem) if code else _BY_STATUS.get(status, errors.StoreError)
        named |= {"code": code} if code else {}
    if status == HTTPStatus.UNAUTHORIZED:
        return from_transport(
            errors.Unauthorized(
                "The server does not know this token. Set FF_TOKEN to a valid API token for this server."
            )
        )
    if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and problem.keys() >= {"limit_bytes", "route"}:
        # Unlike a proxy's limit, the server's own cannot be raised, so waiting would not help.
        return errors.PayloadTooLarge(
            f"The request is larger than the {problem['limit_bytes']} bytes that the server accepts. Send "
            "less at once, or store large values elsewhere and send references."
        )
    text = (
        problem.get("message") or problem.get("error") or f"The server responded with HTTP status {status}."
    )
    error = errors.rebuilt(kind, str(text), named)
    return error if is_from_engine and kind is not errors.Unavailable else from_transport(error)


def from_transport(error: errors.FlowFabricError) -> errors.FlowFabricError:
    """Mark an error as caused by the HTTP transport rather than by the engine, and return the error."""
    error.from_transport = True
    return error


def _family_of(status: int, problem: dict[str, Any]) -> type[errors.FlowFabricError]:
    """Return the base error class for an unknown error code, based on the response's HTTP status.

    This inverts the server's mapping from error families to statuses.
    """
    if status == HTTPStatus.NOT_FOUND:
        return errors.NotFound
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return errors.LimitExceeded
    if status == HTTPStatus.CONFLICT:
        if problem.get("retryable") is True:
            return errors.Contention
        return errors.Conflict if problem.get("kind") == "conflict" else errors.StateRefusal
    return _BY_STATUS.get(status, errors.StoreError)


def error_of_fault(fault: httpx.HTTPError) -> errors.StoreError:
    """Return the error for a request that received no response.

    The server may have executed the request, unless the connection could not be established.
    """
    if isinstance(fault, (httpx.ConnectError, httpx.ConnectTimeout)):
        reason = _certificate_problem(fault)
        if reason is not None:
            return errors.StoreUnreachable(
                f"The server cannot be reached, because its certificate is not trusted ({reason}). Check "
                "the URL, or set SSL_CERT_FILE to a file that contains the certificate of the issuing "
                "authority."
            )
        return errors.StoreUnreachable("The server cannot be reached. Check its URL, then try again.")
    if isinstance(fault, httpx.TimeoutException):
        return errors.StoreTimeout("The server did not answer in time. Retry with the same request id.")
    return errors.StoreUnreachable("The connection to the server was lost. Retry with the same request id.")


def _certificate_problem(fault: BaseException | None) -> str | None:
    """Return why the server's certificate was rejected, or None if that did not cause the failure."""
    while fault is not None:
        if isinstance(fault, ssl.SSLCertVerificationError):
            return fault.verify_message
        fault = fault.__cause__ or fault.__context__
    return None
