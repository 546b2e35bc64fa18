"""The ``openapi`` subcommand."""

import json
import sys
from argparse import Namespace
from contextlib import redirect_stdout

from flowfabric.cli.exits import OK, UsageError
from flowfabric.cli.output import print_note
from flowfabric.cli.session import open_engine, run
from flowfabric.cli.verbs.worker import load_app
from flowfabric.client.declarations import declaration_view, read_declarations
from flowfabric.client.run_calls import Sender
from flowfabric.contracts.declarations import DeclarationInfo
from flowfabric.util.extras import require_extra
from flowfabric.util.json_text import indented
from flowfabric.worker.declarations import declaration_of
lazy from flowfabric.server.runs_openapi import runs_document


def print_document(arguments: Namespace) -> int:
    """Run ``flowfabric openapi``."""
    require_extra("server", UsageError, "starlette", "jinja2")
    declarations = run(_published(arguments)) if arguments.app is None else _declared_by(arguments.app)
    print(indented(json.dumps(runs_document(map(declaration_view, declarations)))))
    if not declarations:
        print_note(
            "no handlers were found, so inputs and results are untyped; name an app, or start a worker"
        )
    return OK


async def _published(arguments: Namespace) -> list[DeclarationInfo]:
    async with open_engine(arguments) as engine:
        return await read_declarations(Sender(lambda: engine, arguments.namespace), None)


def _declared_by(name: str) -> list[DeclarationInfo]:
    """Return the declarations that a worker of an app would publish, without opening the app's store."""
    # Keep the output of the app's module out of the document.
    with redirect_stdout(sys.stderr):
        app = load_app(name)
    return [
        DeclarationInfo(
            namespace=app.namespace,
            declaration=declaration_of(handler),
            published_at=0,
            is_served=False,
            is_current=True,
        )
        for handler in app.handlers.values()
    ]
