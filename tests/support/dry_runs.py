"""A dry run of one execution."""

from flowfabric.worker.runs.dry_run import DryRunner


async def dry_run(engine, handlers, namespace, execution_id, **options):
    async with DryRunner(engine, handlers, namespace, **options) as runner:
        return await runner.check(execution_id)
