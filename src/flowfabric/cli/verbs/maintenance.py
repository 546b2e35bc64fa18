"""The store maintenance subcommands: ``audit``, ``migrate`` and ``backup``."""

from argparse import Namespace
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from flowfabric.audit import AuditReport, audit
from flowfabric.cli.confirmation import is_confirmed
from flowfabric.cli.exits import OK, REFUSED, invalid_as_usage
from flowfabric.cli.output import (
    end_progress,
    field_lines,
    print_progress,
    print_result,
    printable,
    table,
)
from flowfabric.cli.session import note_new_store, open_engine, password_of, run
from flowfabric.client.migration import older_workers
from flowfabric.errors import StoreUnusable
from flowfabric.stores.formats import MigratableStore
from flowfabric.stores.urls import (
    back_up_store,
    is_server,
    missing_file,
    require_store,
    store_for,
    store_format,
)
lazy from flowfabric.remote import HttpEngine

AUDIT: Final = "/v1/admin/audit"


async def run_audit(arguments: Namespace) -> int:
    """Run ``flowfabric audit``."""
    async with open_engine(arguments, everywhere=arguments.everywhere) as engine:
        if is_server(arguments.url):
            # The audit must run on the server, because only the server can reach the store.
            assert isinstance(engine, HttpEngine)
            report = msgspec.json.decode(await engine.ask(AUDIT), type=AuditReport)
        else:
            try:
                report = await audit(
                    engine,
                    namespace=None if arguments.everywhere else arguments.namespace,
                    progress=lambda rows, records: print_progress(
                        f"checked {rows:,} index rows and {records:,} records"
                    ),
                )
            finally:
                end_progress()
    lines = field_lines(
        (f"checked {name.replace('_', ' ')}", count) for name, count in sorted(report.checked.items())
    )
    rows = [[violation.invariant, violation.subject, violation.detail] for violation in report.violations]
    lines += table(["INVARIANT", "SUBJECT", "DETAIL"], rows) if rows else ["no invariant is violated"]
    note = "" if report.complete else "there are more violations than are shown"
    print_result(arguments, report, *lines, note=note)
    return REFUSED if report.violations else OK


def migrate(arguments: Namespace) -> int:
    """Run ``flowfabric migrate``."""
    with invalid_as_usage():
        store = store_for(arguments.url, password=password_of(arguments))
        new_file = missing_file(arguments.url)
    if arguments.check:
        require_store(arguments.url)
    migrations: tuple[str, ...] = ()
    if isinstance(store, MigratableStore):
        if not (arguments.check or arguments.yes):
            summary = printable(run(older_workers(store)))
            if summary and not is_confirmed(summary, "Migrate now?"):
                return REFUSED
        migrations = run(store.migrations(apply=not arguments.check))
    note_new_store(new_file)
    status = "pending" if arguments.check else "applied"
    lines = [f"{status}: {name}" for name in migrations] or ["the schema is up to date"]
    result: dict[str, object] = {status: list(migrations)}
    if arguments.check:
        # A Valkey user who only loads functions may not read the store, as the check above has warned.
        with suppress(StoreUnusable):
            found = result["store_format"] = run(store_format(arguments.url, password_of(arguments)))
            lines.append(f"store format: {found or 'none, because the store is new'}")
    print_result(arguments, result, *lines)
    return REFUSED if arguments.check and migrations else OK


def back_up(arguments: Namespace) -> int:
    """Run ``flowfabric backup``."""
    with invalid_as_usage():
        store_for(arguments.url)
    try:
        back_up_store(arguments.url, arguments.file, _print_copied)
    finally:
        end_progress()
    size = Path(arguments.file).stat().st_size
    return print_result(
        arguments,
        {"file": arguments.file, "bytes": size},
        f"{arguments.file}: {size} bytes, complete and checked",
    )


def _print_copied(left: int, pages: int) -> None:
    done = 100 * (pages - left) // max(pages, 1)
    print_progress(f"copied {done} %" if left else "checking the copy")
