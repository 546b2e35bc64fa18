"""Submitting a handler as part of Django's transaction."""

from contextvars import copy_context
from functools import partial
from typing import Any, Final, Never, Unpack, overload

from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from flowfabric import sync
from flowfabric.client.run_calls import handler_calls
from flowfabric.client.runs import Run
from flowfabric.client.submissions import SubmitOptions
from flowfabric.client.uncommitted import Uncommitted, advice_for, uncommitted
from flowfabric.contracts.executions import ExecutionDuplicate
from flowfabric.errors import InvalidInput
from flowfabric.handlers import Handler, Target, require_handler, unbound
from flowfabric.handlers.overlap import is_queued
from flowfabric.integrations.access import access_to
from flowfabric.integrations.django.backend import backend_of, check_as_stored
from flowfabric.reruns.calls import engine_code
from flowfabric.util.arguments import require_one_input
lazy from flowfabric._typing import Arguments, Input, NeedsNoInput, TakesInput, TakesTaskAndInput

# ruff: noqa: SLF001 - a pending run is completed here, once its transaction has committed


_NEVER_COMMITS: Final = (
    "The run was submitted in the transaction that wraps this test, which never commits, so it does not "
    "exist. Mark the test with django_db(transaction=True), or use TransactionTestCase."
)


@overload
def submit[R](
    handler: NeedsNoInput[R],
    input: None = None,
    *,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> sync.Run[R]: ...


@overload
def submit[In, R](
    handler: TakesTaskAndInput[In, R],
    input: Input[In],
    *,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> sync.Run[R]: ...


@overload
def submit[In, R](
    handler: TakesInput[In, R],
    input: Input[In],
    *,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> sync.Run[R]: ...


@overload
def submit[R](
    handler: Handler[..., R], input: Arguments, *, backend: str = "default", **options: Unpack[SubmitOptions]
) -> sync.Run[R]: ...


@overload
def submit(
    handler: str, input: Any = None, *, backend: str = "default", **options: Unpack[SubmitOptions]
) -> sync.Run[Any]: ...


def submit(  # type: ignore[misc]
    handler: Target[Any] | str,
    input: Any = None,  # noqa: A002 - as in FlowFabric.submit
    *extra: Never,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> sync.Run[Any]:
    """Submit a handler. Inside ``transaction.atomic``, it is submitted only if the transaction commits.

    If the backend has the option ``database``, the run commits atomically with your rows. Otherwise it is
    submitted right after the default database commits, and a crash between the two loses it.

    Args:
        handler: a handler of the backend's app, a call from ``handler.bind(...)``, or a handler name.
        input: the handler's input.
        *extra: refused; pass several arguments with ``handler.bind(...)``.
        backend: the alias of the backend in ``TASKS``.
        **options: see ``SubmitOptions``.

    Returns:
        The run, which exists once the transaction has committed.

    Raises:
        InvalidInput: the input or an option is invalid, or the caller is a handler's code outside its steps.
        Unencodable: the input cannot be serialised.
        ImproperlyConfigured: the backend is not a ``FlowFabricBackend``, or the handler is of another app.
    """
    require_one_input(extra)
    if handler_calls() is not None:
        raise InvalidInput(
            "A re-run would repeat this call of Django's submit. Move it into a step, or use task.submit.",
            field="submit",
        )
    target, value = unbound(handler, input)
    require_handler(target)
    chosen = backend_of(backend)
    if not isinstance(target, str) and chosen.ff.handlers.get(target.kind) is not target:
        raise ImproperlyConfigured(
            f"The handler {target.kind!r} does not belong to the app of TASKS[{backend!r}]. "
            "Set that backend's option 'app' to the import path of the handler's app."
        )
    with engine_code():
        ff = chosen.started()
        if (database := chosen.database) is None:
            return _submit_on_commit(ff, target, value, options)
        with transaction.atomic(using=database):
            run = ff.within(connections[database].connection).submit(handler, input, **options)
        _uncommitted_names(database).update(filter(None, (run.execution_id, options.get("idempotency_key"))))
        return access_to(ff).blocking(run)


@overload
async def asubmit[R](
    handler: NeedsNoInput[R],
    input: None = None,
    *,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> Run[R]: ...


@overload
async def asubmit[In, R](
    handler: TakesTaskAndInput[In, R],
    input: Input[In],
    *,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> Run[R]: ...


@overload
async def asubmit[In, R](
    handler: TakesInput[In, R],
    input: Input[In],
    *,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> Run[R]: ...


@overload
async def asubmit[R](
    handler: Handler[..., R], input: Arguments, *, backend: str = "default", **options: Unpack[SubmitOptions]
) -> Run[R]: ...


@overload
async def asubmit(
    handler: str, input: Any = None, *, backend: str = "default", **options: Unpack[SubmitOptions]
) -> Run[Any]: ...


async def asubmit(  # type: ignore[misc]
    handler: Target[Any] | str,
    input: Any = None,  # noqa: A002 - as in FlowFabric.submit
    *extra: Never,
    backend: str = "default",
    **options: Unpack[SubmitOptions],
) -> Run[Any]:
    """Submit a handler from an async view, and return an async run; see ``submit``."""
    require_one_input(extra)
    target: Any = handler
    return await sync_to_async(lambda: submit(target, input, backend=backend, **options)._inner)()


def _submit_on_commit(
    ff: sync.FlowFabric, handler: Handler[..., Any] | str, value: Any, options: SubmitOptions
) -> sync.Run[Any]:
    """Build and check a submission while the transaction can still roll back, and send it afterwards."""
    access = access_to(ff)
    [command] = access.call(
        lambda: access.submissions.creations(access.app.engine, handler, [value], options)
    )
    check_as_stored(ff, command)
    may_get_another_id = command.idempotency_key or command.declared_parts or not is_queued(command.overlap)
    pending: _PendingRun[Any] = access.new_run(
        _PendingRun, handler, None if may_get_another_id else command.execution_id
    )
    run = access.blocking(pending)
    pending._proposed_id = command.execution_id
    names = {name for name in (command.execution_id, command.idempotency_key) if name}
    unsent = _uncommitted_names(DEFAULT_DB_ALIAS)
    unsent.update(names)

    def send() -> None:
        unsent.difference_update(names)
        outcome = ff.engine.execute(command)
        pending._execution_id = outcome.execution_id
        pending.duplicate = run.duplicate = isinstance(outcome, ExecutionDuplicate)

    transaction.on_commit(partial(copy_context().run, send))
    return run


def _uncommitted_names(database: str) -> set[str]:
    """Return the set of ids and keys of the transaction in which Django wraps a test, or else a new set."""
    blocks = connections[database].atomic_blocks
    test = next((block for block in reversed(blocks) if getattr(block, "_from_testcase", False)), None)
    if test is None:
        return set()
    return uncommitted.setdefault(test, Uncommitted(set(), lambda: test in blocks, _NEVER_COMMITS)).names


class _PendingRun[R](Run[R]):
    """A run whose submission waits for a commit."""

    _proposed_id = ""

    def __repr__(self) -> str:
        return f"<Run {self._execution_id or 'that waits for a commit'}>"

    @property
    def execution_id(self) -> str:
        if self._execution_id is None:
            raise RuntimeError(
                advice_for(self._proposed_id)
                or "This run has no id until the transaction has committed, because the submission may get "
                "an existing run. Use the run after the atomic block, or find it by its idempotency key."
            )
        return self._execution_id

    async def _id(self) -> str:
        return self.execution_id
