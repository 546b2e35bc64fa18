"""Requests that another process sends about the runs of an app."""

from flowfabric.contracts import ExplainExecutionArgs


def stranger(ff):
    """Return a function that submits by name, as a process without the handler does."""

    async def submit(kind, value, **options):
        handler = ff.handlers.pop(kind, None)
        try:
            return await ff.submit(kind, value, **options)
        finally:
            ff.handlers.update({kind: handler} if handler else {})

    return submit


async def explain(ff, run):
    return await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
