"""Counts, bulk actions, tallies, and what else goes over many executions."""

from __future__ import annotations

from flowfabric.contracts.bulk import (
    AdvanceBulkArgs,
    BulkAct,
    DescribeBulkArgs,
    ListBulksArgs,
    PreviewBulkArgs,
    StartBulkArgs,
    StopBulkArgs,
)
from flowfabric.contracts.counts import (
    CountExecutionsArgs,
    CountStatesArgs,
    CountVersionsArgs,
    ListFailureReasonsArgs,
)
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.flows import ListRecentFlowsArgs, ReadFlowGraphArgs, ReplayFlowArgs
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.tallies import ReadTalliesArgs, TallyGrouping
from flowfabric.core.commands import (
    CopyJournalArgs,
    ForgetTallyArgs,
    IndexExecutionArgs,
    SaveBulkArgs,
    SaveTallyArgs,
)
from flowfabric.core.records import Bulk, JournalRecord, Tally, TallyRow
from flowfabric.stores.base import split_tag
from flowfabric.testing.harness import LANE, NAMESPACE
from flowfabric.testing.model.draw import Draw, generator


@generator(CountExecutionsArgs)
def count_executions(draw: Draw) -> CountExecutionsArgs:
    """Of any filter."""
    return CountExecutionsArgs(filter=_filter(draw))


@generator(CountStatesArgs)
def count_states(draw: Draw) -> CountStatesArgs:
    """Of any filter."""
    return CountStatesArgs(filter=_filter(draw), by_lane=draw.chance(0.5))


@generator(CountVersionsArgs)
def count_versions(draw: Draw) -> CountVersionsArgs:
    """Of all open work."""
    return CountVersionsArgs()


@generator(ListFailureReasonsArgs)
def list_failure_reasons(draw: Draw) -> ListFailureReasonsArgs:
    """Recent ones, or all."""
    return ListFailureReasonsArgs(since=draw.pick((None, "1m")))


@generator(IndexExecutionArgs)
def index_execution(draw: Draw) -> IndexExecutionArgs:
    """Any."""
    return IndexExecutionArgs(execution_id=draw.execution().execution_id)


@generator(PreviewBulkArgs)
def preview_bulk(draw: Draw) -> PreviewBulkArgs:
    """Any act."""
    return PreviewBulkArgs(act=draw.pick(tuple(BulkAct)), filter=_filter(draw))


@generator(StartBulkArgs)
def start_bulk(draw: Draw) -> StartBulkArgs:
    """A slow replay, or another act on what sleeps: the other generators need the rest."""
    act = draw.pick(tuple(BulkAct))
    state, at_once = (PublicState.FAILED, 1) if act is BulkAct.REPLAY else (PublicState.DELAYED, None)
    return StartBulkArgs(
        bulk_id=draw.new_id(),
        namespace=NAMESPACE,
        act=act,
        filter=ExecutionFilter(state=state),
        at_once=at_once,
    )


@generator(AdvanceBulkArgs)
def advance_bulk(draw: Draw) -> AdvanceBulkArgs:
    """Running or not."""
    return AdvanceBulkArgs(bulk_id=_bulk(draw).request.bulk_id)


@generator(SaveBulkArgs)
def save_bulk(draw: Draw) -> SaveBulkArgs:
    """In time, or after somebody else."""
    bulk = _bulk(draw)
    revision = draw.pick((0, bulk.revision))
    return SaveBulkArgs(
        bulk_id=bulk.request.bulk_id, revision=revision, progress=bulk.progress, is_done=False
    )


@generator(StopBulkArgs)
def stop_bulk(draw: Draw) -> StopBulkArgs:
    """Running or not."""
    return StopBulkArgs(bulk_id=_bulk(draw).request.bulk_id)


@generator(DescribeBulkArgs)
def describe_bulk(draw: Draw) -> DescribeBulkArgs:
    """Any."""
    return DescribeBulkArgs(bulk_id=_bulk(draw).request.bulk_id)


@generator(ListBulksArgs)
def list_bulks(draw: Draw) -> ListBulksArgs:
    """A page."""
    return ListBulksArgs(limit=draw.pick((1, 20)))


@generator(SaveTallyArgs)
def save_tally(draw: Draw) -> SaveTallyArgs:
    """Of one of two processes; also totals that come late."""
    rows = (TallyRow(0, LANE, draw.chance(0.5), draw.pick((1, 2, 3))),)
    return SaveTallyArgs(tally_id=draw.pick("ab"), namespace=NAMESPACE, hour_at=draw.later(), rows=rows)


@generator(ForgetTallyArgs)
def forget_tally(draw: Draw) -> ForgetTallyArgs:
    """Any."""
    return ForgetTallyArgs(tally_id=draw.one_of(draw.world.all(Tally), SaveTallyArgs).tally_id)


@generator(ReadTalliesArgs)
def read_tallies(draw: Draw) -> ReadTalliesArgs:
    """By lane or not."""
    return ReadTalliesArgs(by=draw.pick((None, TallyGrouping.LANE)))


@generator(ListRecentFlowsArgs)
def list_recent_flows(draw: Draw) -> ListRecentFlowsArgs:
    """A page."""
    return ListRecentFlowsArgs(limit=draw.pick((1, 50)))


@generator(ReadFlowGraphArgs)
def read_flow_graph(draw: Draw) -> ReadFlowGraphArgs:
    """Any."""
    return ReadFlowGraphArgs(flow_id=draw.flow(open_only=False).flow_id)


@generator(ReplayFlowArgs)
def replay_flow(draw: Draw) -> ReplayFlowArgs:
    """Any."""
    return ReplayFlowArgs(flow_id=draw.flow(open_only=False).flow_id, keep_journal=draw.chance(0.5))


@generator(ForkExecutionArgs)
def fork_execution(draw: Draw) -> ForkExecutionArgs:
    """From a step that is on record."""
    entry = draw.one_of(draw.world.all(JournalRecord), RecordStepArgs)
    return ForkExecutionArgs(execution_id=entry.execution_id, step=entry.name)


@generator(CopyJournalArgs)
def copy_journal(draw: Draw) -> CopyJournalArgs:
    """The first piece, as a process leaves it that ends then; or the only one."""
    entry = draw.one_of(draw.world.all(JournalRecord), RecordStepArgs)
    return CopyJournalArgs(
        request=ForkExecutionArgs(execution_id=entry.execution_id, step=entry.name),
        fork_id=split_tag(entry.execution_id)[1] + draw.new_id(),
        entries=(entry.identity,),
        offset=0,
        is_last=draw.chance(0.5),
    )


def _filter(draw: Draw) -> ExecutionFilter:
    like = draw.execution()
    return ExecutionFilter(
        kind=draw.pick((None, like.execution_kind)),
        state=draw.pick((None, PublicState.FAILED, PublicState.WAITING)),
        tags=like.tags,
        since=draw.pick((None, "1m")),
    )


def _bulk(draw: Draw) -> Bulk:
    return draw.one_of(draw.world.all(Bulk), StartBulkArgs)
