"""The page that adds up the costs of a list's executions by the value of a tag.

One request reads one page of executions. The server keeps no state, so the link that continues carries the
sums so far.
"""

import base64
import zlib
from collections import Counter, defaultdict
from typing import Final, TypeAlias

import msgspec

from flowfabric.contracts.filters import ExecutionFilter, refuse_contains
from flowfabric.contracts.ids import Amount
from flowfabric.contracts.reads import DescribeExecutionArgs, ListExecutionSummariesArgs
from flowfabric.contracts.spending import SumCostsArgs
from flowfabric.server.problems import refused
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.executions import FILTERS, filter_of, filter_query
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context, page

Sums: TypeAlias = dict[str, dict[str, Amount]]

ROWS_SHOWN: Final = 200
ROWS_SAMPLED: Final = 10
CARRIED_CHARS_MAX: Final = 6_000
"""The maximum length of the sums in a URL. Common proxies refuse request lines of more than 8 KiB."""
CARRIED_BYTES_MAX: Final = 1 << 20


@page("costs", "costs", "sum_costs", query=(*FILTERS, "by", "cursor", "sums"))
async def costs(request: PageRequest) -> Context:
    """Show the costs by the tag in ``by``, the largest first, or only the form that asks for the tag."""
    criteria, cursor = filter_of(request), request.query("cursor")
    refuse_contains(criteria)
    by = request.query("by") or next(iter(criteria.tags), None)
    sums, totals, next_cursor = defaultdict[str, Counter[str]](Counter), Counter[str](), None
    if by is not None:
        command = convert_fields(SumCostsArgs, {"by": by, "cursor": cursor}, strict=False)
        added = await request.read(msgspec.structs.replace(command, filter=criteria))
        earlier, next_cursor = _unpack(request.required("sums")) if cursor else {}, added.next_cursor
        for value, amounts in (*earlier.items(), *added.costs.items()):
            sums[value].update(amounts)
            totals.update(amounts)
    dimensions = sorted(totals)
    carried = _pack({value: dict(amounts) for value, amounts in sums.items()}) if next_cursor else ""
    return {
        "filters": filter_query(request),
        "by": by,
        "tag_names": [] if by else await _tag_names(request, criteria),
        "dimensions": dimensions,
        "rows": sorted(sums.items(), key=lambda row: [-row[1][name] for name in dimensions])[:ROWS_SHOWN],
        "values": len(sums),
        "totals": totals,
        "next_cursor": next_cursor,
        "carried": carried if len(carried) <= CARRIED_CHARS_MAX else None,
        "live": None,
    }


async def _tag_names(request: PageRequest, criteria: ExecutionFilter) -> list[str]:
    """Return the tag names of the latest matching executions, as suggestions."""
    latest = ListExecutionSummariesArgs(filter=criteria, newest_first=True, limit=ROWS_SAMPLED)
    names = set[str]()
    for row in (await request.read(latest)).executions:
        if snapshot := await request.execute(DescribeExecutionArgs(execution_id=row.execution_id)):
            names.update(snapshot.tags)
    return sorted(names)


def _pack(sums: Sums) -> str:
    return base64.urlsafe_b64encode(zlib.compress(msgspec.json.encode(sums))).decode()


def _unpack(text: str) -> Sums:
    try:
        data = zlib.decompressobj().decompress(base64.urlsafe_b64decode(text), CARRIED_BYTES_MAX)
        return msgspec.json.decode(data, type=Sums)
    except ValueError, zlib.error, msgspec.DecodeError:
        raise refused(400, "This URL is damaged. Start again from the list of runs.") from None
