"""Listing handler declarations."""

from flowfabric.contracts.declarations import DeclarationInfo, DeclarationsPage, ListDeclarationsArgs
from flowfabric.core.indexes import DECLARATIONS
from flowfabric.core.records import KindDeclarations, kind_identity
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import load_all
from flowfabric.engine.operations.registry import operation
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context


@operation(ListDeclarationsArgs)
async def list_declarations(
    engine: Context, args: ListDeclarationsArgs, envelope: Envelope
) -> DeclarationsPage:
    """Return a page of a namespace's handler declarations.

    The page is empty if the caller has no access to the namespace.
    """
    if envelope.namespace not in (None, args.namespace):
        return DeclarationsPage(declarations=())
    kinds, cursor = [args.kind or ""], None
    if args.kind is None:
        after = parse_cursor(args.cursor)
        rows = await engine.store.read_index(DECLARATIONS, args.namespace, after=after, limit=args.limit + 1)
        kinds = [member.rpartition(" ")[0] for _, member in rows[: args.limit]]
        cursor = format_cursor(rows[args.limit - 1]) if len(rows) > args.limit else None
    records = await load_all(
        engine.store, KindDeclarations, [kind_identity(args.namespace, kind) for kind in kinds]
    )
    return DeclarationsPage(
        declarations=tuple(
            DeclarationInfo(
                namespace=record.namespace,
                declaration=entry.declaration,
                published_at=entry.published_at,
                is_served=entry.is_served,
                is_current=entry.declaration is record.in_force[0],
            )
            for record in records
            for entry in record.entries
        ),
        next_cursor=cursor,
    )
