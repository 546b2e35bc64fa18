"""The commands that an explanation gives for advice that needs a shell or the API."""

import json
import re
from typing import Final

from flowfabric.contracts.ids import DEFAULT_NAMESPACE
lazy from flowfabric.core.records import Execution

_PLAIN: Final = re.compile(r"[\w.:/-]+")
_SPECIAL_IN_QUOTES: Final = re.compile(r"""["“”„$`\\!%]""")


def shell_command(namespace: str, *words: str) -> str:
    """Return a command line that acts in a namespace."""
    option = () if namespace == DEFAULT_NAMESPACE else ("--namespace", namespace)
    return " ".join(map(_typed, ("flowfabric", *words, *option)))


def worker_command(execution: Execution) -> str:
    """Return the command that starts a worker for an execution. The store does not know the app's name."""
    offers = ("--capabilities", ",".join(execution.capabilities)) if execution.capabilities else ()
    return shell_command(execution.namespace, "worker", "app:ff", "--lanes", execution.lane_id, *offers)


def forced_cancel_command(execution: Execution) -> str:
    """Return the command that ends an execution without the rest of its rollback."""
    return shell_command(execution.namespace, "cancel", execution.execution_id, "--no-rollback")


def api_request(operation: str, execution: Execution, **fields: int) -> str:
    """Return the HTTP request for an operation that the command line does not have."""
    return f"POST /v1/commands/{operation} {json.dumps({'execution_id': execution.execution_id, **fields})}"


def _typed(word: str) -> str:
    """Quote a word for any shell. A name that some shell would still interpret becomes a placeholder."""
    if _PLAIN.fullmatch(word):
        return word
    return "NAME" if _SPECIAL_IN_QUOTES.search(word) else f'"{word}"'
