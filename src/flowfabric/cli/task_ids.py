"""Finding the run of a Celery task whose id was given in the place of a run's id."""

from argparse import Namespace
from typing import Final

from flowfabric.cli.exits import UsageError
from flowfabric.cli.output import print_note
from flowfabric.cli.run_keys import RUNS_NAMED
from flowfabric.cli.session import open_engine, pages
from flowfabric.cli.values import TaskId
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.states import state_word
from flowfabric.core.payloads.celery_messages import ID_TAG, REPORT_PREFIX

_OF_ENDED_RUNS: Final = ("replay", "delete")


async def resolve_task_ids(arguments: Namespace) -> None:
    """Replace each ``TaskId`` among the arguments with the id of its run.

    Raises:
        UsageError: no run has the id, or several have it and the command would change one.
    """
    for name, value in list(vars(arguments).items()):
        if isinstance(value, TaskId):
            setattr(arguments, name, await _run_of(arguments, value))
        elif isinstance(value, list):
            value[:] = [await _run_of(arguments, one) if isinstance(one, TaskId) else one for one in value]


async def _run_of(arguments: Namespace, task_id: str) -> str:
    search = ListExecutionSummariesArgs(filter=ExecutionFilter(tags={ID_TAG: str(task_id)}))
    async with open_engine(arguments) as engine:
        found = [run async for page in pages(engine, search) for run in page.executions]
    runs = [run for run in found if not run.execution_kind.startswith(REPORT_PREFIX)]
    if not runs:
        raise UsageError(
            f"{task_id!r} is not a run id, nor the id of a Celery task in this namespace; write a run's id "
            "in full, as in '{fp:7}:<uuid>', or pass an idempotency key with --key"
        )
    if len(runs) == 1:
        return runs[0].execution_id
    # A retry may be a run of its own. As with --key, a change is refused unless only one run can be meant.
    choice = getattr(arguments, "key_choice", "only" if arguments.verb in _OF_ENDED_RUNS else "open")
    meant = {"newest": runs[:1], "open": [run for run in runs if run.ended_at is None], "only": runs}[choice]
    if len(meant) != 1:
        named = ", ".join(f"{run.execution_id} ({state_word(run.public_state)})" for run in runs[:RUNS_NAMED])
        raise UsageError(
            f"the Celery task {task_id} has {len(runs)} runs, newest first: {named}. "
            "Give the id of one. Nothing was changed."
        )
    which = "the newest" if choice == "newest" else "the only open one"
    print_note(f"the Celery task {task_id} has {len(runs)} runs; using {which}, {meant[0].execution_id}")
    return meant[0].execution_id
