"""Finding the ``except CancelledError`` blocks around a handler's wait.

A suspension enters ``finally`` blocks and cancels branches, so the journal sees the calls of their clean-up.
It does not enter these blocks in the handler's own task, so only the source shows them.
"""

import ast
import linecache
from functools import lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from traceback import walk_tb
from typing import Final

_CAUGHT: Final = "CancelledError"


def skipped_clause(interrupt: BaseException, package: str) -> str | None:
    """Return ``file:line`` of a package's clause that an interrupt has passed, if it may call a step."""
    for frame, line in walk_tb(interrupt.__traceback__):
        code = frame.f_code
        if _CAUGHT in code.co_names and str(frame.f_globals.get("__name__")).partition(".")[0] == package:
            call = ast.Await if code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR) else ast.Call
            for guarded, clause_line in _clauses_in(code.co_filename, call):
                if line in guarded and code.co_firstlineno < guarded.start:
                    return f"{code.co_filename}:{clause_line}"
    return None


@lru_cache(maxsize=256)
def _clauses_in(filename: str, call: type[ast.AST]) -> list[tuple[range, int]]:
    """Return the guarded lines and the own line of each such clause in a file that contains a call."""
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except Exception:  # noqa: BLE001 - the file may have changed, which must not fail the run
        return []
    return [
        (range(statement.body[0].lineno, statement.handlers[0].lineno), clause.lineno)
        for statement in ast.walk(tree)
        if isinstance(statement, (ast.Try, ast.TryStar))
        for clause in statement.handlers
        if _catches_cancellation(clause) and call in map(type, ast.walk(clause))
    ]


def _catches_cancellation(clause: ast.ExceptHandler) -> bool:
    classes = clause.type.elts if isinstance(clause.type, ast.Tuple) else [clause.type]
    return any(one is not None and ast.unparse(one).rpartition(".")[2] == _CAUGHT for one in classes)
