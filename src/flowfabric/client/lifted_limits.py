"""The warning for a submission whose timeout policy lifts a limit of its handler.

The limits are not merged, because programs lift a handler's limit in this way on purpose.
"""

import logging

from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.contracts.policy import ExecutionPolicy

log = logging.getLogger("flowfabric")


def warn_of_lifted_limit(kind: str, policy: ExecutionPolicy | None, handler_policy: ExecutionPolicy) -> None:
    """Warn if a submission's policy sets one time limit and omits the handler's other one."""
    own, inherited = None if policy is None else policy.timeout_policy, handler_policy.timeout_policy
    if own is None or inherited is None or not (own.attempt_timeout_ms or own.execution_deadline_ms):
        return
    for option, field in (("timeout", "attempt_timeout_ms"), ("deadline", "execution_deadline_ms")):
        if getattr(own, field) is None and (limit_ms := getattr(inherited, field)) is not None:
            problem = f"the timeout_policy of a submission removes the {option} of {kind}"
            warn(log, Code.LIMIT_LIFTED, problem, f"To keep it, add {field}={limit_ms}")
