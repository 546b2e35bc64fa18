"""Reading the inputs of store formats 1 to 4, which have no binding: the deployed signature decides."""

from typing import Any

from msgspec.structs import replace

from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.payload_marks import ARGUMENTS, embedded
lazy from flowfabric.contracts.leases import ClaimedWork
lazy from flowfabric.handlers import Handler


def with_named_input(handler: Handler[..., Any], claim: ClaimedWork) -> ClaimedWork:
    """Return a claim whose input lists its argument by name, if another parameter now takes a plain input."""
    data, encoding = claim.input_payload, claim.payload_encoding
    if claim.input_name in ("", handler.parameters.single) or coded_header(data, encoding):
        return claim
    return replace(
        claim, input_payload=embedded({}, claim.input_name, data, encoding), payload_encoding=ARGUMENTS
    )
