"""``step`` and ``step_key``: functions that are recorded steps whenever a handler calls them.

A declared step finds its run in the caller's context. It is a plain call only in code that belongs to no run.

The wrapper is a ``def`` even for an async step, so that the journal key is taken at the call and not at the
``await``.
"""

import dataclasses
import functools
import inspect
import threading
import uuid
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, NoReturn, Unpack, overload

from flowfabric.engine.event_loop import running_loop
from flowfabric.engine.outages import current_guard
from flowfabric.errors import InvalidInput
from flowfabric.reruns.branches import Branch, active_branch, current_tries
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.reruns.loop.hooks import executor_caller
from flowfabric.reruns.sync.contexts import THREADS_INHERIT_CONTEXT, is_in_inherited_context
from flowfabric.task.calls.declared_steps import DeclaredStep, require_fit
from flowfabric.task.journal.step_options import NO_OPTIONS, step_options
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.pool_threads import install_pool_hook, pool_refusals
from flowfabric.task.process_setup import PoolCall
from flowfabric.task.runtime import Runtime
from flowfabric.task.step_definitions import ATTRIBUTE, StepDefinition, declared_call, definition_of
from flowfabric.task.sync import run_declared
from flowfabric.task.task import start_declared
from flowfabric.util.arguments import refusal
lazy from flowfabric.task.options import StepKwargs

_plain_key: Final[ContextVar[str | None]] = ContextVar("flowfabric_plain_step_key", default=None)
are_steps_plain: Final = ContextVar("flowfabric_are_steps_plain", default=False)
"""Whether a declared step is a plain call in this context, which runs another framework's task."""


@overload
def step[F: Callable[..., Any]](function: F, /) -> F: ...


@overload
def step[F: Callable[..., Any]](
    *, name: str | None = None, undo: Callable[..., Any] | None = None, **options: Unpack[StepKwargs]
) -> Callable[[F], F]: ...


def step(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    undo: Callable[..., Any] | None = None,
    **options: Unpack[StepKwargs],
) -> Any:
    """Declare a function or method as a step, with ``@step`` or ``@step(...)``.

    In a handler, calling it is ``task.with_options(...).step(name, function, ...)``. Outside any handler it
    is a plain call, without retries. Its attribute ``__wrapped__`` is the plain function, and is read at each
    call.

    Args:
        function: a sync or async function. An async handler runs a sync one with
            ``await task.step(function, ...)``, and a sync handler runs an async one without ``await``.
        name: the step's name in the journal. Defaults to the function's.
        undo: a compensation, which a rollback calls with the step's result and then its arguments. The step
            is shielded, and no cancellation by its handler interrupts a try. If a lost race, a timeout
            or ``cancel()`` cancels the step, it is undone even if the run completes.
        **options: the options of ``Task.with_options``.

    Raises:
        TypeError: the function cannot be a step, or the parameters of ``undo`` do not fit it.
        InvalidInput: an option is invalid.
    """
    if unknown := options.keys() - inspect.signature(step_options).parameters.keys():
        raise TypeError(
            f"@step has no option {min(unknown)!r}. It takes name, undo and those of with_options."
        )
    checked = step_options(**options)
    if name is not None and not (isinstance(name, str) and name):
        raise refusal("name", name, "a text that is not empty")
    if undo is not None and not callable(undo):
        raise TypeError(f"undo= takes a function, not a value of type {type(undo).__name__}.")

    def declare(function: Callable[..., Any]) -> Callable[..., Any]:
        # No `async def`, because a step takes its place in the journal when it is called.
        @functools.wraps(function)
        def declared(*args: Any, **kwargs: Any) -> Any:
            return _call(definition, args, kwargs)

        own_name, is_async = _name_of(function, name), inspect.iscoroutinefunction(function)
        definition = StepDefinition(
            declared=declared,
            function=function,
            name=own_name,
            options=dataclasses.replace(checked, in_thread=not is_async),
            undo=undo,
            is_async=is_async,
            is_method=_is_method(function),
        )
        if undo is not None:
            _check_undo(definition)
        if is_async:
            inspect.markcoroutinefunction(declared)
        setattr(declared, ATTRIBUTE, definition)
        install_pool_hook(_current_branch, _refuse_in_pool)
        return declared

    return declare if function is None else declare(function)


def step_key() -> str:
    """Return ``task.step_key`` of the running step, to pass to an external service as an idempotency key.

    It also works with ``process=True``. Each plain call of a declared step has a new random key.

    Raises:
        InvalidInput: no step is running, or this thread does not have the step's context.
    """
    if (branch := _current_branch()) is None:
        key = PoolCall.step_key or _plain_key.get()
    else:
        runtime = branch.run.runtime() if branch.run.runtime and branch.is_in_step else None
        key = runtime and runtime.step_key
    if key is None:
        raise InvalidInput(
            "step_key() was called outside of a step. Call it inside the step's function. A thread from "
            "run_in_executor or a pool has no step context: pass the key to it, or use asyncio.to_thread.",
            field="step_key",
        )
    return key


# Declaring


def _name_of(function: Any, name: str | None) -> str:
    """Return a step's name, or raise ``TypeError`` if the function cannot be a step."""
    if isinstance(function, (staticmethod, classmethod, property)):
        raise TypeError(f"Put @step below @{type(function).__name__}, directly above the function.")
    if not callable(function):
        raise TypeError('@step takes a function, and its options by keyword: @step(name="charge").')
    name = name or str(getattr(function, "__name__", "<"))
    if name.startswith("<"):
        raise TypeError('This function has no name, so its step needs one: step(name="charge")(function).')
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{name} is a generator, whose items cannot be recorded. Return a list instead.")
    if definition_of(function) is not None:
        raise TypeError(f"{name} is a step already. To declare another one, use its attribute __wrapped__.")
    return name


def _parameters_of(function: Callable[..., Any]) -> list[inspect.Parameter]:
    try:
        return list(inspect.signature(function).parameters.values())
    except ValueError:  # Some built-in functions have no signature.
        return [inspect.Parameter("args", inspect.Parameter.VAR_POSITIONAL)]


def _is_method(function: Callable[..., Any]) -> bool:
    """Return whether a function is defined in a class, and has ``self`` or ``cls``."""
    owner = getattr(function, "__qualname__", "").rpartition(".")[0]
    is_in_class = bool(owner) and not owner.endswith("<locals>")
    return is_in_class and any(one.name in ("self", "cls") for one in _parameters_of(function)[:1])


def _check_undo(definition: StepDefinition) -> None:
    """Raise ``TypeError`` unless ``undo`` accepts the step's longest call, and its shortest."""
    parameters = _parameters_of(definition.function)
    named = [one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    if len(named) < len(parameters):
        return  # Only its calls show which arguments it gets, and each is checked too.
    for given in (named, [one for one in named if one.default is one.empty]):
        args = tuple(None for one in given if one.kind is not one.KEYWORD_ONLY)
        kwargs = {one.name: None for one in given if one.kind is one.KEYWORD_ONLY}
        require_fit(definition.name, definition.undo, args, kwargs)


# Calling


def _call(definition: StepDefinition, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call a declared step directly: as a step in a handler, and as a plain function outside any run."""
    name, branch = definition.name, _current_branch()
    if branch is None:
        if not are_steps_plain.get():
            _require_no_run(definition)
        function = functools.partial(definition.current_function(), *args, **kwargs)
        return _await_plain(function) if definition.is_async else _call_plain(function)
    if branch.run.runtime is None:
        _refuse(definition, "a handler without the parameter `task`", "Add that parameter")
    runtime: Runtime | None = branch.run.runtime()
    if runtime is None:
        raise LeaseLostInterrupt("this call was made after the handler had ended")
    assert runtime.handler is not None
    declared = declared_call(functools.partial(definition.declared, *args, **kwargs), NO_OPTIONS)
    assert declared is not None

    is_in_loop, is_handler_async = running_loop() is runtime.run.loop, runtime.handler.is_async
    if definition.is_async and is_in_loop:
        return start_declared(runtime, name, declared)
    if definition.is_async and is_handler_async and branch.is_in_step:
        # A step's lambda may run in a thread, and return the coroutine to the event loop.
        return _await_in_own_loop(runtime, definition, DeclaredStep(runtime, name, declared))
    is_async_code = is_in_loop or (is_handler_async and not branch.is_in_step)
    if is_in_loop and branch.is_in_step and not definition.is_async:
        raise InvalidInput(
            f"The step {name!r} is sync, but the step or compensation that calls it runs on the event loop. "
            "Put @step above other decorators, and declare a calling `def` too. In an `async def`, write: "
            f"await task.step({_written_name(definition)}, ...).",
            field="step",
        )
    if definition.is_async or is_async_code:
        _refuse_other_kind(definition, is_awaited=is_handler_async)
    if branch.is_in_step and current_tries()[-1].thread == (thread := threading.get_ident()):
        branch.caller = thread  # The step has no other code, so its nested steps have an order.
    return run_declared(runtime, name, declared)


def _current_branch() -> Branch | None:
    branch = None if are_steps_plain.get() else active_branch.get()
    return None if THREADS_INHERIT_CONTEXT and is_in_inherited_context() else branch


async def _await_in_own_loop(runtime: Runtime, definition: StepDefinition, started: DeclaredStep) -> Any:
    if running_loop() is not runtime.run.loop:
        _refuse_other_kind(definition, is_awaited=True)
    return await started.run()


def _call_plain(function: Callable[[], Any]) -> Any:
    token = _plain_key.set(str(uuid.uuid4()))
    try:
        value = function()
    finally:
        _plain_key.reset(token)
    return _await_plain(lambda: value) if inspect.iscoroutine(value) else value


async def _await_plain(function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    token = _plain_key.set(str(uuid.uuid4()))
    try:
        return await function()
    finally:
        _plain_key.reset(token)


def _require_no_run(definition: StepDefinition) -> None:
    """Refuse a plain call from a run's code, where it would repeat in each re-run, under a new key."""
    if PoolCall.is_running:
        _refuse(definition, "a pool process", "Give process=True to this step instead of its caller")
    if executor_caller.get() is not None:
        _refuse(definition, "a thread of run_in_executor", "Run it with task.step or task.map")
    has_own_context = not (THREADS_INHERIT_CONTEXT and is_in_inherited_context())
    if has_own_context and isinstance(current_guard.get(), LeasedEngine):
        _refuse(definition, "a dependency's provider", "Call it from the handler")
    if pool_refusals.get() is not None:
        _refuse_in_pool(definition)


def _refuse_in_pool(definition: StepDefinition) -> NoReturn:
    _refuse(definition, "a thread of a ThreadPoolExecutor", "Run it with task.map instead of the pool")


def _refuse(definition: StepDefinition, place: str, remedy: str) -> NoReturn:
    raise InvalidInput(
        f"The step {definition.name!r} was called in {place}, which has no journal. {remedy}, or call "
        f"{_written_name(definition)}.__wrapped__ if the call need not be recorded.",
        field="step",
    )


def _refuse_other_kind(definition: StepDefinition, *, is_awaited: bool) -> NoReturn:
    kind, caller = ("async", "sync") if definition.is_async else ("sync", "async")
    raise InvalidInput(
        f"The step {definition.name!r} is {kind}, so {caller} code cannot call it directly. In the handler, "
        f"write: {'await ' if is_awaited else ''}task.step({_written_name(definition)}, ...).",
        field="step",
    )


def _written_name(definition: StepDefinition) -> str:
    name = str(getattr(definition.function, "__name__", ""))
    return name if name.isidentifier() else definition.name
