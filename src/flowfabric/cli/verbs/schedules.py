"""The ``schedule`` subcommand, which creates, shows and manages schedules."""

import warnings
from argparse import Namespace
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from flowfabric.cli.exits import OK, UsageError, invalid_as_usage
from flowfabric.cli.options import given_options
from flowfabric.cli.output import (
    field_lines,
    print_each,
    print_json,
    print_note,
    print_result,
    printable,
    table,
)
from flowfabric.cli.session import execute, open_engine, run
from flowfabric.cli.unknown_names import warn_of_submissions, warn_of_unknown_handlers
from flowfabric.cli.values import json_payload
from flowfabric.cli.verbs.overrides import overridden_settings, override_fields, print_removed
from flowfabric.cli.verbs.submissions import flag_options
from flowfabric.client.cron import Cron, Every
from flowfabric.client.documents import given_call, given_json
from flowfabric.client.schedules import Schedule, ScheduleView, all_schedules, schedule_creation, view_of
from flowfabric.client.submissions import Submissions
from flowfabric.contracts.durations import parse_time
from flowfabric.contracts.schedules import DeleteScheduleArgs, DescribeScheduleArgs, ScheduleTiming
from flowfabric.errors import ScheduleNotFound

_TIMING_OPTIONS: Final = frozenset({"--tz", "--overlap", "--catch-up", "--jitter"})


def manage_schedules(arguments: Namespace) -> int:
    """Run ``flowfabric schedule``."""
    action = arguments.action
    if (arguments.name is None) != (action == "list"):
        expected = {"list": "no name", "next": "a cron expression in quotes"}.get(action, "a schedule's name")
        raise UsageError(f"schedule {action} takes {expected}.")
    if arguments.first is not None and action not in ("create", "backfill"):
        raise UsageError(f"schedule {action} takes one argument; put it in quotes if it has spaces.")
    if action == "next":
        when = _when(arguments, arguments.name)
        for moment in when.upcoming(arguments.count, after=_instant(arguments.after, when.timing)):
            (print_json if arguments.json else print)(moment.isoformat())
    else:
        run({"list": _list, "show": _show, "create": _create}.get(action, _operate)(arguments))
    return OK


async def _list(arguments: Namespace) -> None:
    async with open_engine(arguments) as engine:
        views = [view_of(info, str) async for info in all_schedules(engine, arguments.namespace)]
    for view in views:
        if view.warning:
            print_note(printable(f"warning: {view.name}: {view.warning}"))
    rows = [
        [
            view.name,
            view.kind,
            view.when,
            _next(view),
            view.missed,
            view.skipped,
            overridden_settings(view.overrides),
        ]
        for view in views
    ]
    lines = (
        table(["NAME", "HANDLER", "WHEN", "NEXT", "MISSED", "SKIPPED", "OVERRIDES"], rows, flexible=1)
        if rows
        else []
    )
    print_each(arguments, msgspec.to_builtins(views), *lines, note="" if rows else "there are no schedules")


async def _show(arguments: Namespace) -> None:
    info = await execute(arguments, DescribeScheduleArgs(namespace=arguments.namespace, name=arguments.name))
    view = view_of(info, str)
    fields = [
        ("name", view.name + (" (declared in code)" if view.declared else "")),
        ("handler", view.kind),
        ("when", view.when),
        ("options", f"overlap {view.overlap}, catch up {view.catch_up}, jitter {view.jitter:g}s"),
        *override_fields(view.overrides),
        *([("warning", view.warning)] if view.warning else []),
        ("next", _next(view)),
        *(("", str(moment)) for moment in view.upcoming[1:]),
        ("last run", view.last_run or "none"),
        ("not run", f"{view.queued} queued, {view.missed} missed, {view.skipped} skipped"),
        *(
            (
                omission.what,
                f"{omission.count} from {omission.first_at} to {omission.last_at}: {omission.reason}",
            )
            for omission in view.omissions
        ),
    ]
    print_result(arguments, msgspec.to_builtins(view), *field_lines(fields))


async def _create(arguments: Namespace) -> None:
    if arguments.first is None:
        raise UsageError("missing argument. Usage: schedule create NAME HANDLER [INPUT] --cron EXPRESSION.")
    when = _when(arguments, arguments.cron)
    text = msgspec.Raw(json_payload(arguments.second or "null", "the input"))
    value = given_call(None, text) if arguments.arguments else given_json(text)
    options = flag_options(arguments, "schedule")
    async with open_engine(arguments, create=True) as engine:
        creation = await schedule_creation(
            engine,
            arguments.namespace,
            arguments.name,
            when,
            handler=arguments.first,
            value=value,
            options=options,
        )
        await warn_of_submissions(engine, arguments.namespace, [creation.submission])
        created = (await engine.execute(creation)).changed
    _report(arguments, "was created" if created else "already exists", created=created)


async def _operate(arguments: Namespace) -> None:
    namespace, name, reason = arguments.namespace, arguments.name, arguments.reason
    async with open_engine(arguments) as engine:
        schedule = Schedule(lambda: engine, Submissions({}, namespace), name)
        match arguments.action:
            case "pause":
                await schedule.pause(reason)
                _report(arguments, "is paused", paused=True)
            case "resume":
                await schedule.resume(reason)
                _report(arguments, "was resumed", paused=False)
            case "change":
                current = await engine.execute(DescribeScheduleArgs(namespace=namespace, name=name))
                when = _when(arguments, arguments.cron, current.timing)
                await schedule.change(when, reason)
                await warn_of_unknown_handlers(engine, namespace, [current.execution_kind])
                changed = await engine.execute(DescribeScheduleArgs(namespace=namespace, name=name))
                _report(arguments, f"runs {changed.timing} from now on", when=str(changed.timing))
            case "remove-overrides":
                print_removed(arguments, await schedule.remove_overrides(*arguments.setting, reason=reason))
            case "trigger":
                execution_id = (await schedule.trigger(reason)).execution_id
                _report(arguments, f"has submitted {execution_id}", execution_id=execution_id)
            case "backfill":
                if arguments.first is None:
                    raise UsageError("missing argument. Usage: schedule backfill NAME START [END].")
                timing = (await engine.execute(DescribeScheduleArgs(namespace=namespace, name=name))).timing
                start, end = _instant(arguments.first, timing), _instant(arguments.second, timing)
                count = await schedule.backfill(start, end, reason)
                _report(arguments, f"has queued {count} past time(s)", count=count)
            case "delete":
                deletion = DeleteScheduleArgs(namespace=namespace, name=name, reason=reason)
                if not (await engine.execute(deletion)).changed:
                    raise ScheduleNotFound(name=name)
                _report(arguments, "was deleted", deleted=True)


def _when(
    arguments: Namespace, expression: str | None, current: ScheduleTiming | None = None
) -> Cron | Every:
    """Build a schedule's timing from the command line. Omitted options keep their values in ``current``."""
    flags, every_ms = given_options(arguments), arguments.every
    if current is not None and expression is None and every_ms is None and flags & _TIMING_OPTIONS:
        expression, every_ms = current.cron or None, current.every_ms or None
    current = current or ScheduleTiming()
    if (expression is None) == (every_ms is None) or (every_ms and arguments.tz):
        raise UsageError(
            'specify when the schedule runs: --cron "0 8 * * *" (optionally with --tz), or --every 6h.'
        )
    options: dict[str, Any] = {
        "overlap": arguments.overlap if "--overlap" in flags else str(current.overlap),
        "catch_up": arguments.catch_up if "--catch-up" in flags else str(current.catch_up),
        "jitter": (arguments.jitter if "--jitter" in flags else current.jitter_ms) / 1_000,
    }
    with invalid_as_usage():
        if expression is None:
            return Every(every_ms / 1_000, **options)
        # Suppress the Python warning about the cron expression, because it would include a line of source
        # code. The warning's text is printed below instead.
        with warnings.catch_warnings(action="ignore"):
            cron = Cron(expression, tz=arguments.tz or (current.tz if current.cron else None), **options)
    if warning := cron.timing.warning:
        print_note(f"warning: {warning}")
    return cron


def _instant(text: str | None, timing: ScheduleTiming) -> datetime:
    """Parse a time, which defaults to now. A date names a day in the schedule's time zone."""
    try:
        return datetime.now(UTC) if text is None else parse_time(text, timing.zone)
    except ValueError as error:
        raise UsageError(f"{error}.") from error


def _next(view: ScheduleView[str]) -> str:
    if view.paused:
        return f"paused: {view.pause_reason}" if view.pause_reason else "paused"
    return str(view.next_at or "never")


def _report(arguments: Namespace, done: str, **fields: Any) -> None:
    print_result(
        arguments, {"name": arguments.name, **fields}, printable(f"schedule {arguments.name} {done}")
    )
