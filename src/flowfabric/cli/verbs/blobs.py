"""The ``sweep-blobs`` subcommand, which removes the blobs that no record refers to."""

from argparse import Namespace

from msgspec.structs import asdict

from flowfabric.cli.exits import UsageError
from flowfabric.cli.output import print_result
from flowfabric.cli.session import open_engine, run, use_store_of
from flowfabric.cli.verbs.worker import load_app
from flowfabric.codec import Offload
from flowfabric.engine.blob_sweeps import sweep
from flowfabric.engine.engine import Engine


def sweep_blobs(arguments: Namespace) -> int:
    """Run ``flowfabric sweep-blobs``."""
    app = load_app(arguments.app)
    codecs = app._codecs  # noqa: SLF001
    if codecs is None or codecs.offload is None:
        raise UsageError("The app has no blobs, because Offload is not among its codecs.")
    use_store_of(app, arguments)
    return run(_sweep(codecs.offload, arguments))


async def _sweep(offload: Offload, arguments: Namespace) -> int:
    async with open_engine(arguments, everywhere=True) as engine:
        if not isinstance(engine, Engine):
            raise UsageError("A sweep reads every record, so it needs the store's URL and not a server's.")
        swept = await sweep(engine.store, offload)
    line = f"{swept.removed} removed, {swept.marked} marked for the next sweep, {swept.referenced} in use"
    return print_result(arguments, asdict(swept), line)
