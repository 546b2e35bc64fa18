"""The sentence with which pages state the retention periods that apply."""

from flowfabric import errors
from flowfabric.contracts.retention import ReadRetentionArgs, RetentionPeriod
from flowfabric.core.records import FAILED_PERIOD
from flowfabric.core.retention import RetentionPolicy, shown_period
lazy from flowfabric.server.ui.request import PageRequest


async def retention_sentence(request: PageRequest) -> str:
    """Say how long ended runs are kept, or return an empty text if that is unknown.

    Every user may learn the periods, although the status that has them is for admins: it names workers.
    """
    try:
        status = await request.engine.execute(ReadRetentionArgs())
    except errors.StoreError:  # The page is still useful, and its own reads report an outage.
        return ""
    if status.stored is not None:
        periods, source = status.stored, ""
    elif settings := status.settings or list(filter(None, [status.declared])):
        policies = list(map(RetentionPolicy.of, settings))
        failed_ms = min(policy.length_ms(FAILED_PERIOD) for policy in policies)
        periods = RetentionPolicy(min(policy.retention_ms for policy in policies), failed_ms).periods
        source = ", unless another process has a shorter setting"
    else:
        return ""
    ended, failed = _length(periods.retention_ms), _length(periods.failed_retention_ms)
    return f"Ended runs are kept {ended}, and failed ones {failed}{source}."


def _length(period: RetentionPeriod) -> str:
    return "without limit" if period == "off" else f"for {shown_period(period)}"
