"""Schedule settings: creating and declaring a schedule, overriding its timing, and removing overrides."""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.overrides import OverridesRemoved, SettingValue
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.schedules import (
    CatchUp,
    ChangeScheduleArgs,
    CreateScheduleArgs,
    DeclareScheduleArgs,
    Overlap,
    RemoveScheduleOverridesArgs,
    ScheduleTiming,
    ScheduleUpdated,
)
from flowfabric.contracts.tenants import TENANT_TAG, taken_by_other_tenant, tenant_of
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.input_bindings import UNBOUND
from flowfabric.core.payloads.payload_marks import without_marks, without_value_labels
from flowfabric.core.records import Schedule, ScheduleTemplate, Settings, in_order, schedule_identity
from flowfabric.core.registry import rule
from flowfabric.core.rules.admission import require_budgets_and_quota
from flowfabric.core.rules.declarations import with_binding, with_declaration
from flowfabric.core.rules.schedules.due_times import queue_all_due_times
from flowfabric.core.rules.schedules.manage import (
    CHANGED,
    UNCHANGED,
    find_schedule,
    get_schedule,
    log_schedule_action,
    new_schedule,
    schedule_subject,
)
from flowfabric.core.rules.schedules.templates import given_submission, template_of
from flowfabric.core.rules.schedules.ticks import (
    stop,
    tick,
)
from flowfabric.core.rules.shared import overrides
from flowfabric.core.rules.shared.operator_log import creation_denied
lazy from flowfabric.core.cron import time_after
lazy from flowfabric.core.work import Work

SETTINGS: Final = ("when", "overlap", "catch_up", "jitter_ms")
"""The overridable schedule settings. ``when`` is the interval, or the cron expression with its time zone.

An expression and its time zone cannot be overridden separately.
"""
OVERRULED: Final = ScheduleUpdated(changed=False, is_accepted=False)


@rule(CreateScheduleArgs, subject=schedule_subject, idempotent=False)
def create_schedule(work: Work, args: CreateScheduleArgs) -> ScheduleUpdated:
    """Create a schedule, starting with its next scheduled time. Do nothing if an identical one exists.

    Raises:
        ScheduleConflict: the schedule exists with a different definition or tenant.
        BudgetNotFound, QuotaPolicyNotFound: the submission refers to a missing budget or quota policy.
    """
    existing, template = find_schedule(work, args), _template(args, args.submission)
    values = _values(args.timing)
    if existing is not None and not existing.ended:
        if tenant_of(template_of(work, existing).submission.tags) != tenant_of(args.submission.tags):
            raise errors.ScheduleConflict(taken_by_other_tenant("schedule name"), name=args.name)
        if not _is_repeated(work, existing, values, args, args.submission):
            raise _conflict(existing)
        _rebind(work, existing, args)
        return UNCHANGED
    if args.existing_only:
        raise creation_denied("schedule", args.name)
    require_budgets_and_quota(work, with_declaration(work, template.submission).policy, args.namespace)
    schedule = work.edit(existing or new_schedule(work, args))
    schedule.version = 0
    _apply(
        work,
        schedule,
        overrides.new_settings(values, overrides.digest_of(values, _comparable(template))),
        template,
    )
    log_schedule_action(work, "schedule_created", args, new=str(args.timing), kind=schedule.execution_kind)
    return CHANGED


@rule(DeclareScheduleArgs, subject=schedule_subject, idempotent=False)
def declare_schedule(work: Work, args: DeclareScheduleArgs) -> ScheduleUpdated:
    """Create, update or end a schedule to match its declaration in code, keeping overrides and any pause.

    Raises:
        ScheduleConflict: a handler declares a schedule whose name is taken by an explicitly created schedule.
        BudgetNotFound, QuotaPolicyNotFound: an explicitly created schedule refers to a missing budget or
        quota policy.
    """
    existing, version = find_schedule(work, args), args.version if args.by_handler else 0
    result = _result_if_ignored(work, args, existing)
    schedule = existing or new_schedule(work, args)
    # Workers also renew a declaration that is overruled or changes nothing.
    if args.timing is not None and not args.existing_only and not schedule.was_declared:
        schedule = work.edit(schedule)
        schedule.was_declared = True
    if result is not None:
        return result
    before = _settings_of(schedule)
    if args.timing is None or args.submission is None:
        template, values, digest = None, before.declared, overrides.ABSENT
    else:
        template, values = _template(args, args.submission), _values(args.timing)
        digest = overrides.digest_of(values, _comparable(template))
    # A declaration from a higher handler version always counts as newer, so ignore the declaration history of
    # the lower version.
    known = before if version == schedule.version else replace(before, digest=None, history=(), workers=())
    declarer = args.declarer if version == schedule.version else replace(args.declarer, is_renewal=False)
    after = overrides.declare(work, known, values, digest=digest, namespace=args.namespace, declarer=declarer)
    if after is None:
        return replace(OVERRULED, overrides=before.overrides)
    if after == before and version == schedule.version:
        if not (args.by_handler or schedule.ended):
            _rebind(work, schedule, args)
        return replace(UNCHANGED, overrides=before.overrides)

    if template is None:
        changed = not schedule.ended
    else:
        changed = schedule.ended or (
            digest != before.digest and not _is_declared_as(work, schedule, values, template)
        )
    schedule = work.edit(schedule)
    schedule.version = version
    old = "" if schedule.ended else before.declared["when"]
    if not changed:
        schedule.settings = after
        _rebind(work, schedule, args)
    elif template is None:
        stop(work, schedule, "the handler no longer had a schedule")
        schedule.settings, schedule.ended, schedule.ended_at = after, True, work.now
        work.remove(template_of(work, schedule))
        log_schedule_action(work, "schedule_ended", args, old=old, version=version)
    else:
        if not args.by_handler:
            # The input is not validated, because the workers that accept it may not be deployed yet.
            require_budgets_and_quota(work, template.submission.policy, args.namespace)
        # Workers renew their declarations periodically. If such a renewal restores an ended schedule, the
        # worker has been declaring it all along, so the runs scheduled since it ended are due.
        is_return = args.declarer.is_renewal and args.by_handler
        _apply(work, schedule, after, template, since=schedule.ended_at if is_return else None)
        log_schedule_action(
            work,
            "schedule_declared",
            args,
            old=old,
            new=values["when"],
            version=version or None,
            overridden=overrides.overridden(after.overrides),
        )
    return ScheduleUpdated(changed=changed, overrides=after.overrides)


def _result_if_ignored(
    work: Work, args: DeclareScheduleArgs, existing: Schedule | None
) -> ScheduleUpdated | None:
    """Return the result to report if the declaration must be ignored, or None if it may be applied."""
    if args.existing_only:
        if existing is None or existing.ended or args.timing is None or args.submission is None:
            raise creation_denied("schedule", args.name)
        is_same = _is_repeated(work, existing, _values(args.timing), args, args.submission)
        return ScheduleUpdated(changed=False, is_accepted=is_same, overrides=existing.overrides)
    if existing is None:
        if args.timing is not None:
            # A renewal does not undo a deletion, but it restores a schedule that a failover has lost.
            return UNCHANGED if args.declarer.is_renewal and new_schedule(work, args).was_declared else None
        # Store nothing if the worker is only renewing its declaration. Also store nothing for a version 1
        # handler without a schedule, which is the common case: there is no earlier version whose schedule
        # would have to be ended.
        is_needless = args.declarer.is_renewal or args.version == 1
        return UNCHANGED if is_needless else None
    if not args.by_handler:
        return OVERRULED if existing.version and not existing.ended else None
    if not existing.version and args.timing is not None and not args.declarer.is_renewal:
        raise _conflict(existing)
    return None if 0 < existing.version <= args.version else OVERRULED


@rule(ChangeScheduleArgs, subject=schedule_subject, idempotent=False)
def change_schedule(work: Work, args: ChangeScheduleArgs) -> ScheduleUpdated:
    """Override the timing settings that differ from the schedule's current timing."""
    schedule = get_schedule(work, args)
    kept = [name for name in args.keep if name != "tz" or args.timing.cron]
    timing = replace(args.timing, **{name: getattr(schedule.timing, name) for name in kept})
    if "tz" in kept and not schedule.timing.cron and timing.tz == "UTC":
        # A period has no zone to keep, so a return to a cron expression takes the declared zone.
        timing = replace(timing, tz=_timing(_settings_of(schedule).declared).tz)
    if _values(schedule.timing) == _values(timing):
        return UNCHANGED
    log_schedule_action(
        work, "schedule_changed", args, old=str(schedule.timing), new=str(timing), reason=args.reason
    )
    settings = overrides.override(work, _settings_of(schedule), _values(timing), args.reason)
    _apply(work, work.edit(schedule), settings, template_of(work, schedule))
    return CHANGED


@rule(RemoveScheduleOverridesArgs, subject=schedule_subject, idempotent=False)
def remove_schedule_overrides(work: Work, args: RemoveScheduleOverridesArgs) -> OverridesRemoved:
    """Remove overrides from a schedule, restoring its declared timing.

    Raises:
        ScheduleNotFound: the schedule does not exist.
        InvalidInput: one of the names is not a schedule setting.
    """
    schedule = get_schedule(work, args)
    before = _settings_of(schedule)
    after, removed = overrides.remove_overrides(before, args.settings, SETTINGS.__contains__)
    if removed:
        _apply(work, work.edit(schedule), after, template_of(work, schedule))
        log_schedule_action(
            work,
            "schedule_overrides_removed",
            args,
            settings=overrides.overridden(removed),
            **overrides.differences(before.in_force, after.in_force),
            reason=args.reason,
        )
    return OverridesRemoved(removed=removed)


def _apply(
    work: Work, schedule: Schedule, settings: Settings, template: ScheduleTemplate, since: int | None = None
) -> None:
    """Apply new settings and a new submission template to a schedule.

    If the timing changes, the runs that are already due are first queued under the old timing. The new timing
    starts at ``since``, which defaults to now.
    """
    old, timing = schedule.timing, _timing(settings.in_force)
    if timing != old:
        queue_all_due_times(work, schedule)
    template = replace(template, submission=with_binding(work, template.submission))
    if work.read(ScheduleTemplate, schedule.identity) != template:
        work.add(template)
    if schedule.pause_reason is None and (schedule.ended or str(old) != str(timing)):
        schedule.next_at = time_after(timing, work.now if since is None else min(since, work.now))
    schedule.settings, schedule.timing = settings, timing
    schedule.ended, schedule.ended_at = False, None
    schedule.execution_kind = template.submission.execution_kind
    schedule.lane_id = template.submission.lane_id
    tick(work, schedule)


def _rebind(work: Work, schedule: Schedule, args: CreateScheduleArgs | DeclareScheduleArgs) -> None:
    """Store the value labels and the input binding of an otherwise unchanged definition.

    The binding is replaced only if it shares no parameter with the stored one.
    """
    if args.submission is None or args.existing_only:
        return
    template = template_of(work, schedule)
    old, new = template.submission.input_binding, args.submission.input_binding
    if old and new and old != new and set(old.names).isdisjoint(new.names):
        work.edit(template).submission = replace(template.submission, input_binding=new)
    stored, given = template.submission.input_payload, args.submission.input_payload
    # A definition without labels may come from an earlier release, and so removes none.
    if given != stored and given != without_value_labels(given) == without_value_labels(stored):
        template = work.edit(template_of(work, schedule))
        template.submission = replace(template.submission, input_payload=given)


def _settings_of(schedule: Schedule) -> Settings:
    """Return the schedule's settings, deriving them from its timing if it was stored in format 2.

    In that store format, operators could not change the timing of a schedule declared by a handler.
    """
    if schedule.settings is not None:
        return schedule.settings
    if schedule.ended:
        return Settings(digest=overrides.ABSENT)
    is_as_created = overrides.recent_command_names(schedule)[-1:] == [CreateScheduleArgs.__name__]
    return Settings(
        declared=_values(schedule.timing), may_hide_overrides=not (schedule.version or is_as_created)
    )


def _values(timing: ScheduleTiming) -> dict[str, SettingValue]:
    when = str(timing) if timing.cron or timing.tz == "UTC" else f"{timing} ({timing.tz})"
    return dict(
        zip(SETTINGS, (when, str(timing.overlap), str(timing.catch_up), timing.jitter_ms), strict=True)
    )


def _timing(values: dict[str, SettingValue]) -> ScheduleTiming:
    times, _, zone = str(values["when"]).removesuffix(")").partition(" (")
    is_period = times.startswith("every ")
    return ScheduleTiming(
        cron="" if is_period else times,
        tz=zone or "UTC",
        every_ms=parse_duration_ms(times.removeprefix("every ")) if is_period else 0,
        overlap=Overlap(str(values["overlap"])),
        catch_up=CatchUp(str(values["catch_up"])),
        jitter_ms=int(values["jitter_ms"]),
    )


def _template(
    args: CreateScheduleArgs | DeclareScheduleArgs, submission: CreateExecutionArgs
) -> ScheduleTemplate:
    """Build a schedule's submission template, without the fields that vary between identical requests."""
    # A handler's declared signals change with its code, so each run takes them from the current declaration.
    policy = replace(submission.policy or ExecutionPolicy(), signal_schemas=None)
    submission = replace(
        submission,
        policy=None if policy == ExecutionPolicy() else policy,
        execution_id=schedule_identity(args.namespace, args.name),
        namespace=args.namespace,
        creator_identity=submission.creator_identity or "schedule",
        tags=in_order(submission.tags),
        partition_id=None,
        now=None,
        overlap=None,
        carried_tags=(),
        submitted_by=None,
        input_binding=submission.input_binding or UNBOUND,
    )
    return ScheduleTemplate(
        namespace=args.namespace,
        name=args.name,
        submission=submission,
        delay_ms=args.delay_ms,
        inherited=args.inherited,
        has_lock_function=args.has_lock_function,
    )


def _is_repeated(
    work: Work,
    schedule: Schedule,
    values: dict[str, SettingValue],
    args: CreateScheduleArgs | DeclareScheduleArgs,
    submission: CreateExecutionArgs,
) -> bool:
    """Return whether a request repeats the schedule's definition, whatever the handler's options are."""
    stored, template = template_of(work, schedule), _template(args, submission)
    if stored.inherited and stored.inherited == template.inherited:
        is_same = _is_same(_as_given(stored), _as_given(template))
        if is_same and _settings_of(schedule).declared == values:
            return True
    if not stored.inherited:
        # An earlier release stored the template, without the values of carried variables.
        tags = {tag: value for tag, value in submission.tags.items() if tag not in submission.carried_tags}
        template = _template(args, replace(submission, tags=tags))
    template = replace(template, inherited=stored.inherited, has_lock_function=stored.has_lock_function)
    return _is_declared_as(work, schedule, values, template)


def _as_given(template: ScheduleTemplate) -> ScheduleTemplate:
    """Return a template without the values that its creator took from the handler."""
    submission = replace(given_submission(template), declared_parts=())
    return replace(template, submission=submission, has_lock_function=False)


def _is_declared_as(
    work: Work, schedule: Schedule, values: dict[str, SettingValue], template: ScheduleTemplate
) -> bool:
    # Also accept a template that an earlier release stored. Its input was encoded without type information
    # such as class tags, and its ``declared_parts`` differ. It lacks the input's name and the lock's origin.
    submission = replace(
        template.submission, declared_parts=template_of(work, schedule).submission.declared_parts
    )
    unmarked = replace(
        submission, input_payload=without_marks(submission.input_payload, submission.payload_encoding)
    )
    forms = [submission, unmarked]
    forms += [replace(form, input_name="", has_computed_lock=False) for form in forms]
    templates = [replace(template, submission=form) for form in forms]
    stored = template_of(work, schedule)
    return _settings_of(schedule).declared == values and any(_is_same(stored, one) for one in templates)


def _is_same(stored: ScheduleTemplate, template: ScheduleTemplate) -> bool:
    """Return whether two templates are equal. Inputs with equal digests differ only in the order of sets."""
    old, new = stored.submission, template.submission
    if old.call_digests and old.call_digests == new.call_digests:
        new = replace(new, input_payload=old.input_payload, payload_encoding=old.payload_encoding)
    new = replace(new, call_digests=old.call_digests, input_binding=old.input_binding)
    return _comparable(stored) == _comparable(replace(template, submission=new))


def _comparable(template: ScheduleTemplate) -> ScheduleTemplate:
    """Return a template without uncompared tags and value labels, and with a coded input's digest."""
    if template.submission.uncompared_tags:
        # Format 6 lists an inherited tenant among them.
        uncompared = {*template.submission.uncompared_tags} - {TENANT_TAG}
        tags = {tag: value for tag, value in template.submission.tags.items() if tag not in uncompared}
        template = replace(template, submission=replace(template.submission, tags=tags, uncompared_tags=()))
    header = coded_header(template.submission.input_payload, template.submission.payload_encoding)
    data = template.submission.input_payload
    data = header.digest.encode() if header and header.digest else without_value_labels(data)
    return replace(template, submission=replace(template.submission, input_payload=data))


def _conflict(schedule: Schedule) -> errors.ScheduleConflict:
    when = _settings_of(schedule).declared["when"]
    return errors.ScheduleConflict(name=schedule.name, when=when, kind=schedule.execution_kind)
