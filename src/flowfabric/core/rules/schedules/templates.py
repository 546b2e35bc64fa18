"""The template from which a schedule's runs are submitted."""

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.core.policies import SUBMISSION_TIME_FIELDS
from flowfabric.core.records import Schedule, ScheduleTemplate, key_for
from flowfabric.core.rules.declarations import declarations_in_force
from flowfabric.util.constants import DEFAULT_LANE
lazy from flowfabric.core.work import Work


def template_of(work: Work, schedule: Schedule) -> ScheduleTemplate:
    """Return the template from which the schedule's runs are submitted."""
    template = work.read(ScheduleTemplate, schedule.identity)
    if template is None:
        raise errors.StoreCorrupt(record=key_for(ScheduleTemplate, schedule.identity))
    return template


def given_submission(template: ScheduleTemplate) -> CreateExecutionArgs:
    """Return the submission without its inherited parts, which are left to the handler's declaration."""
    submission, parts = template.submission, set(template.submission.declared_parts)
    if "lane_id" in template.inherited:
        submission, parts = replace(submission, lane_id=DEFAULT_LANE), parts | {DeclaredPart.LANE}
    if "priority" in template.inherited:
        submission, parts = replace(submission, priority=0), parts | {DeclaredPart.PRIORITY}
    if "quota_key" in template.inherited:
        submission = replace(submission, quota_key=None)
    if submission.is_handler_lock:
        submission = replace(submission, lock=None, is_handler_lock=False)
    unset = {name: None for name in SUBMISSION_TIME_FIELDS if name in template.inherited}
    policy = replace(submission.policy or ExecutionPolicy(), **unset)
    return replace(
        submission,
        policy=None if policy == ExecutionPolicy() else policy,
        declared_parts=tuple(sorted(parts)),
    )


def next_lane(work: Work, schedule: Schedule) -> str:
    """Return the lane of the schedule's next run, which a deployment of its handler may have changed."""
    declarations = declarations_in_force(work, schedule.namespace, schedule.execution_kind)
    is_inherited = DeclaredPart.LANE in given_submission(template_of(work, schedule)).declared_parts
    return declarations[0].lane_id if declarations and is_inherited else schedule.lane_id
