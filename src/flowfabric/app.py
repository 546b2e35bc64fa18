"""``FlowFabric``: handlers, submitting, and running a worker, over one store."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from datetime import datetime, timedelta
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    ParamSpec,
    Self,
    TypeVar,
    Unpack,
    overload,
)

from flowfabric.client.approvals import OpenApproval, open_approvals
from flowfabric.client.budgets import Amounts, Budget, Quota, budget_creation, quota_creation
from flowfabric.client.bulk import Runs, execution_filter
from flowfabric.client.cron import Cron, Every
from flowfabric.client.declarations import Declaration, declaration_view, read_declarations
from flowfabric.client.declared_settings import StartDeclarations, inside_on_start
from flowfabric.client.engines import Engines
from flowfabric.client.flows import Flow, FlowRun, require_flow
from flowfabric.client.registry import Registering
from flowfabric.client.run_calls import Sender, handler_calls, journalled, send
from flowfabric.client.runs import Run
from flowfabric.client.schedules import Schedule, Schedules, schedule_creation
from flowfabric.client.submissions import Submissions, SubmitOptions, require_options_for_many
from flowfabric.contracts.declarations import DeclarationInfo
from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.contracts.ids import DEFAULT_NAMESPACE, Name
from flowfabric.contracts.lanes import SetLaneStateArgs
from flowfabric.contracts.limits import FAILED_RETENTION_MS, RETENTION_MS, SAFE_INTEGER_MAX
from flowfabric.contracts.states import LaneState
from flowfabric.handlers import Handler
from flowfabric.settings import DEFAULT_URL, says_nothing, variable
from flowfabric.util import constants
from flowfabric.util.arguments import milliseconds, require

if TYPE_CHECKING:
    from flowfabric.client.transactions import AsyncConnection, PlainConnection, SyncTransaction, Transaction
    from flowfabric.contracts.events import AnyEvent, Family
    from flowfabric.engine.duties import Scanners
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.engine.layers import Layer
    from flowfabric.engine.operations.events import Feed, FeedOptions
    from flowfabric.observability.metrics import Metrics
    from flowfabric.observability.tracing import Tracing
    from flowfabric.stores.base import Store
    from flowfabric.worker import Worker

P = ParamSpec("P")
R = TypeVar("R")

log = logging.getLogger("flowfabric")


class FlowFabric(Registering):
    """Your handlers and the store that remembers their work.

    Args:
        url: the store, such as ``sqlite:///work.db``, or a server, such as
            ``https://flows.example``. ``FF_URL`` is used when it is absent, and a file
            ``flowfabric.db`` in the current folder when that is absent too.
        namespace: the tenant that everything submitted and claimed here belongs to.
            ``FF_NAMESPACE`` is used when it is absent, and ``default`` when that is absent too.
        reclaim_grace: seconds or timedelta after a lapsed lease before others may reclaim the work.
        retention: seconds or timedelta that ended executions and flows, and the log of events, are
            kept; ``math.inf`` keeps them for ever. ``FF_RETENTION`` (such as ``7d``, or ``off``) is used
            when it is absent, and a day when that is absent too.
        failed_retention: the same for what has failed or expired. ``FF_FAILED_RETENTION`` is used when it
            is absent; when that is absent too, 30 days, or as long as the rest if that was said.
        layers: what wraps the engine's entry point, the innermost first; see ``flowfabric.engine.layers``.
        token: what a server knows us by; ``FF_TOKEN`` is used when it is absent.
        metrics: counts what this process does; see ``flowfabric.observability.metrics``.
        tracing: opens spans for it; see ``flowfabric.observability.tracing``.
        store: a store to use instead of a URL, for tests.

    Attributes:
        dependency_overrides: providers that take the place of others: ``overrides[database] = fake``.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        namespace: str | None = None,
        reclaim_grace: timedelta | float = 0,
        retention: timedelta | float | None = None,
        failed_retention: timedelta | float | None = None,
        layers: Iterable[Layer] = (),
        token: str | None = None,
        metrics: Metrics | None = None,
        tracing: Tracing | None = None,
        store: Store | None = None,
    ) -> None:
        for name, given in (("url", url), ("namespace", namespace)):
            if given is not None and not given.strip():
                raise says_nothing(name)
        self.url = url or variable("FF_URL") or DEFAULT_URL
        self.namespace = namespace or variable("FF_NAMESPACE") or DEFAULT_NAMESPACE
        super().__init__()
        self._submissions = Submissions(self.handlers, self.namespace, self._carried)
        self._reclaim_grace_ms = milliseconds(reclaim_grace, "reclaim_grace") or 0
        self._retention_ms = retention_ms_of(retention)
        self._failed_retention_ms = failed_retention_ms_of(failed_retention, retention)
        self._has_retention = retention is not None or failed_retention is not None
        self._store = store
        self.metrics = metrics
        self.tracing = tracing
        self._layers = tuple(layers)
        self._token = token
        self.dependency_overrides: dict[Callable[..., Any], Callable[..., Any]] = {}
        self._on_start: list[Callable[[], object]] = []
        self._declarations = StartDeclarations()
        self._engines = Engines(
            self._started_engine, self._scanners_of, self._is_opened_once, self._run_on_start
        )
        self._engine_of_runs: Callable[[], AnyEngine] = self._engines.now
        """There are many runs, so it is one for all of them."""

    @property
    def engine(self) -> AnyEngine:
        """The engine, which offers every operation of the contracts.

        It is that of the running event loop, if this object was started there. Else it is another
        one, which carries out in its own loop what it is asked for.

        Raises:
            RuntimeError: this object was not started; use ``async with``.
        """
        found = self._engines.find()
        if found is None:
            raise RuntimeError(
                "FlowFabric is not started: use `async with ff:` or call `await ff.start()` first"
            )
        return found

    async def start(self, *, scanners: bool = True) -> None:
        """Open the store and begin the background duties. Starting twice is harmless.

        A store without a key that signs waitpoint tokens gets one: the 64 hexadecimal digits in
        ``FF_WAITPOINT_HMAC_SECRET``, or a random one.

        Args:
            scanners: whether this process also expires leases, ends delays, and so on.

        Raises:
            InvalidInput: the URL names no store, or the secret is malformed.
            StoreError: the store cannot be used.
        """
        await self._engines.start(scanners=scanners)

    def on_start(self, function: Callable[[], R]) -> Callable[[], R]:
        """Register a function that runs whenever the app opens its store: declare quotas and budgets there.

        There, ``create_budget``, ``create_quota`` and ``create_schedule`` apply changed values instead of
        raising a conflict, and leave operators' overrides in force.
        Such functions run in the order of their registration, before anything is submitted or claimed;
        plain ones in a thread. What one of them raises is raised by ``start``, and the store is closed.

        Raises:
            TypeError: it cannot be called without arguments.
        """
        try:
            inspect.signature(function).bind()
        except TypeError as error:
            raise TypeError(f"on_start takes a function without arguments: {error}") from None
        self._on_start.append(function)
        return function

    async def _run_on_start(self) -> None:
        with inside_on_start():
            for function in self._on_start:
                is_async = inspect.iscoroutinefunction(function)
                result = function() if is_async else await asyncio.to_thread(function)
                if inspect.isawaitable(result):
                    await result

    def _is_opened_once(self) -> bool:
        from flowfabric.stores.urls import is_in_memory

        return self._store is not None or is_in_memory(self.url)

    def _scanners_of(self, engine: AnyEngine) -> Scanners | None:
        from flowfabric.client.connect import scanners_of

        return scanners_of(
            engine,
            reclaim_grace_ms=self._reclaim_grace_ms,
            retention_ms=self._retention_ms,
            failed_retention_ms=self._failed_retention_ms,
        )

    async def _started_engine(self) -> AnyEngine:
        from flowfabric.client.connect import open_engine
        from flowfabric.stores.urls import is_server

        if self._has_retention and self._store is None and is_server(self.url):
            log.warning("how long work is kept is the server's matter: set FF_RETENTION there, not here")
        return await open_engine(
            self.url,
            self._store,
            token=self._token,
            namespace=self.namespace,
            layers=self._layers,
            metrics=self.metrics,
            tracing=self.tracing,
        )

    def _carried(self) -> dict[str, str]:
        """What travels with every submission besides what the submitter says."""
        return {} if self.tracing is None else self.tracing.carried()

    async def stop(self) -> None:
        """Finish what is in flight and close the store, once everyone who started it has stopped."""
        await self._engines.stop()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @overload
    async def submit(
        self, handler: Handler[..., R], input: Any = None, **options: Unpack[SubmitOptions]
    ) -> Run[R]: ...

    @overload
    async def submit(self, handler: str, input: Any = None, **options: Unpack[SubmitOptions]) -> Run[Any]: ...

    async def submit(
        self,
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        **options: Unpack[SubmitOptions],
    ) -> Run[Any]:
        """Submit one execution. A handler with a ``task`` does so once, however often it runs.

        Args:
            handler: a registered handler, or the name of a kind. A kind that this app has no handler for gets
                the input check and the options that workers have published for it.
            input: what the handler gets; anything with a JSON form, or bytes.
            **options: see ``SubmitOptions``.

        Raises:
            IdempotencyConflict: the key is bound to a submission with other content.
            InvalidInput: a value breaks a rule; nothing was submitted.
            Unencodable: the input cannot be stored; nothing was submitted.
        """
        engine = self.engine
        if (calls := handler_calls()) is not None:
            [run] = await self._submissions.submit_once(
                calls, self._engine_of_runs, handler, [input], options
            )
            return run
        [command] = await self._submissions.creations(engine, handler, [input], options)
        return self._submissions.run(self._engine_of_runs, handler, await engine.execute(command))

    @overload
    async def submit_many(
        self, handler: Handler[..., R], inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[R]]: ...

    @overload
    async def submit_many(
        self, handler: str, inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[Any]]: ...

    async def submit_many(
        self, handler: Handler[..., Any] | str, inputs: Sequence[Any], **options: Unpack[SubmitOptions]
    ) -> list[Run[Any]]:
        """Submit many executions of one kind in one call; see ``submit``.

        After a failure, the same call on this object within 15 minutes submits only what is missing. With
        an ``idempotency_key`` that holds from any process: the inputs get the keys ``key/0``, ``key/1``, ...

        Raises:
            FlowFabricError: the first refusal or fault. Its ``runs`` are those that were stored, and its
                ``unconfirmed`` has the positions of the other inputs.
            TypeError: ``execution_id`` is given, which names one execution.
        """
        require_options_for_many(options)
        _, engine = self.engine, self._engine_of_runs
        if (calls := handler_calls()) is not None:
            return await self._submissions.submit_once(calls, engine, handler, inputs, options, is_many=True)
        return await self._submissions.submit_many(engine, handler, inputs, options)

    def subscribe(self, *families: Family | str, **options: Unpack[FeedOptions]) -> Feed[AnyEvent]:
        """Events of this namespace as they happen: ``async for event in ff.subscribe("completion")``.

        Args:
            families: ``completion``, ``lease``, ``signal``, ``tag``, ``execution``, ``operator``,
                ``budget``; all of them when there is none.
            options: see ``FeedOptions``. Keep ``event.cursor`` and pass it as ``after`` to go on
                where you left.

        Raises:
            ValueError: there is no such family.
        """
        return self.engine.subscribe(*families, namespace=self.namespace, **options)

    async def submit_flow(self, flow: Flow, *, idempotency_key: str | None = None) -> FlowRun:
        """Submit a flow as a whole: all its members with their joins, or nothing.

        Args:
            flow: what was built. It may be submitted again, which makes another flow.
            idempotency_key: submitting the same with this key again gives the same flow.

        Raises:
            IdempotencyConflict: the key was used for a flow with other content.
            InvalidInput: a value breaks a rule, or there are no members, or too many.
            Unencodable: an input cannot be stored.
        """
        require_flow(flow)
        _ = self.engine
        return await flow.submit(self._engine_of_runs, self._submissions, idempotency_key)

    def flow_run(self, flow_id: str) -> FlowRun:
        """The run of a flow that was submitted before, here or elsewhere."""
        require(flow_id, str, "flow_id", "the id of a flow, which its run has as run.flow_id")
        _ = self.engine
        return FlowRun(self._engine_of_runs, self.namespace, flow_id)

    @overload
    def within(self, connection: AsyncConnection) -> Transaction: ...

    @overload
    def within(self, connection: PlainConnection) -> SyncTransaction: ...

    def within(self, connection: AsyncConnection | PlainConnection) -> Transaction | SyncTransaction:
        """Submit and signal as a part of a transaction of yours on the store's database.

        If the transaction commits, the execution exists and workers learn of it; if it rolls back,
        nothing has happened. The connection stays yours: it is neither committed nor closed here.
        This object need not be started for it.

        Args:
            connection: one of asyncpg or psycopg to a PostgreSQL database, or one of sqlite3 or
                apsw to a SQLite file, with an open transaction.

        Returns:
            A ``Transaction`` over a connection that is awaited, else a ``SyncTransaction``.

        Raises:
            UnusableConnection: this store cannot be reached through such a connection.
        """
        from flowfabric.client.transactions import SyncTransaction, Transaction, TransactionCore
        from flowfabric.engine.engine import Engine
        from flowfabric.stores.urls import borrow_store, store_for

        engine = self._engines.find()
        open_store = engine.store if isinstance(engine, Engine) else None
        store = open_store or self._store or store_for(self.url)
        inside = TransactionCore(borrow_store(store, connection), self._submissions, lambda: self.engine)
        return Transaction(inside) if inside.is_awaited else SyncTransaction(inside)

    def run(
        self, execution_id: str | None = None, *, idempotency_key: str | None = None, result_type: Any = Any
    ) -> Run[Any]:
        """The run of an execution that was submitted before, here or elsewhere, by its id or by its key.

        A key is looked up at the first call of the run, which raises ``ExecutionNotFound`` until something
        was submitted with it.

        Raises:
            TypeError: both are given, or neither.
        """
        if (execution_id is None) == (idempotency_key is None):
            raise TypeError("name the run by one of execution_id and idempotency_key")
        require(
            execution_id,
            str | None,
            "execution_id",
            "the id of an execution, which a run has as run.execution_id",
        )
        require(idempotency_key, Name | None, "idempotency_key", "the key that the run was submitted with")
        _ = self.engine
        return Run(
            self._engine_of_runs,
            execution_id,
            self.namespace,
            idempotency_key=idempotency_key or "",
            result_type=result_type,
        )

    def approvals(self, *, of: str | None = None) -> AsyncIterator[OpenApproval]:
        """The open approvals, the earliest deadline first: ``async for approval in ff.approvals()``.

        Args:
            of: only those that this person may answer now and has not answered.
        """
        _ = self.engine
        sender = Sender(self._engine_of_runs, self.namespace)
        return open_approvals(partial(send, sender, ("approvals",)), of)

    async def declarations(self, kind: str | None = None) -> list[Declaration]:
        """List the handlers' published declarations by kind, the newest of each kind first.

        Args:
            kind: only the declarations of this kind; none if no worker has published it.
        """
        _ = self.engine
        sender, read = Sender(self._engine_of_runs, self.namespace), partial(read_declarations, kind=kind)
        found = await journalled(sender, ("declarations",), read, list[DeclarationInfo], (kind,))
        return list(map(declaration_view, found))

    def runs(
        self,
        *,
        kind: str | None = None,
        state: str | None = None,
        reason: str | None = None,
        tags: Mapping[str, str] | None = None,
        since: datetime | timedelta | float | None = None,
        schedule: str | None = None,
        version: int | None = None,
        lane: str | None = None,
    ) -> Runs:
        """The runs that fit all conditions: to go through with ``async for``, count, replay or cancel.

        Args:
            kind: the name of the handler.
            state: a public state, such as ``failed``; or ``open`` for what has not ended, or ``retrying``.
            reason: a part of the reason why it failed, is retried or was cancelled, in upper or lower case.
            tags: tags that it has, with these values.
            since: a time, or seconds or a timedelta before now. It counts from the end of a run, or from its
                submission while it has none.
            schedule: the name of the schedule that submitted it.
            version: the version of the handler that began it.
            lane: the lane it was submitted to.

        Raises:
            InvalidInput: there is no such state, or a time has no zone.
        """
        wanted = execution_filter(
            kind=kind,
            state=state,
            reason=reason,
            tags=tags,
            since=since,
            schedule=schedule,
            version=version,
            lane=lane,
        )
        run_of = partial(self._submissions.run_of, self._engine_of_runs)
        return Runs(lambda: self.engine, self.namespace, wanted, run_of)

    async def create_budget(
        self,
        name: str,
        *,
        hard: Amounts | None = None,
        soft: Amounts | None = None,
        on_hard_limit: str = "deny",
        reset_every: timedelta | float | None = None,
        **options: Any,
    ) -> Budget:
        """Create a budget, unless there is the same one already.

        Args:
            name: unique in the namespace.
            hard: the limit of each dimension that reports may not pass.
            soft: the limit of each dimension that is told of when it is passed.
            on_hard_limit: ``deny`` refuses the report; ``pause`` also holds all attached work back
                until there is headroom; ``cancel`` cancels it.
            reset_every: seconds or timedelta after which usage is zero again.
            options: ``enforcement_mode`` (``strict`` or ``advisory``), ``on_soft_limit`` (``warn``
                or ``ignore``), ``scope`` (a type and an id, for those who look at it).

        Raises:
            BudgetConflict: outside ``on_start``, there is one with this name and other declared values.
            InvalidInput: a word or a number breaks a rule.
        """
        creation = budget_creation(
            name,
            self.namespace,
            hard=hard,
            soft=soft,
            on_hard_limit=on_hard_limit,
            reset_interval_ms=milliseconds(reset_every, "reset_every") or 0,
            **options,
        )
        await self._declarations.create(self.engine, creation)
        return self.budget(name)

    def budget(self, name: str) -> Budget:
        """The budget of this name: its status, reports, releases, resets and limits."""
        _ = self.engine
        return Budget(self._engines, self.namespace, name)

    async def create_quota(
        self,
        name: str,
        *,
        per: timedelta | float = 60,
        max_requests: int = 0,
        max_concurrent: int = 0,
    ) -> Quota:
        """Create a quota policy, unless there is the same one already.

        Args:
            name: unique in the namespace.
            per: the length of the sliding window, in seconds or as a timedelta.
            max_requests: how many claims there may be in one window; 0 for any number.
            max_concurrent: how many executions may run at the same time; 0 for any number.

        Raises:
            QuotaPolicyConflict: outside ``on_start``, there is one with this name and other declared limits.
            InvalidQuotaSpec: a number breaks a rule.
        """
        creation = quota_creation(
            name,
            self.namespace,
            window_ms=milliseconds(per, "per") or 0,
            max_requests=max_requests,
            max_concurrent=max_concurrent,
        )
        await self._declarations.create(self.engine, creation)
        return self.quota(name)

    def quota(self, name: str) -> Quota:
        """The quota policy of this name."""
        _ = self.engine
        return Quota(self._engines, self.namespace, name)

    async def create_schedule(
        self,
        name: str,
        when: Cron | Every,
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        **options: Unpack[SubmitOptions],
    ) -> Schedule:
        """Submit an execution at each of some times from now on, unless the same schedule exists.

        Args:
            name: unique in the namespace.
            when: the times.
            handler: a registered handler, or the name of a kind that some worker handles.
            input: what the handler gets each time.
            **options: those of ``submit``, except ``execution_id``, ``idempotency_key`` and ``deadline``.

        Raises:
            ScheduleConflict: outside ``on_start``, there is one with this name and other declared values.
            InvalidInput: a value breaks a rule.
        """
        if isinstance(handler, str):
            handler = self.handlers.get(handler, handler)
        creation = await schedule_creation(
            self.engine, self.namespace, name, when, handler=handler, value=input, options=options
        )
        await self._declarations.create(self.engine, creation)
        return self.schedule(name)

    def schedule(self, name: str) -> Schedule:
        """The schedule of this name. One that a handler declares is named like the handler."""
        return Schedule(self._engine_of_runs, self._submissions, name)

    def schedules(self) -> Schedules:
        """All schedules of the namespace: ``async for schedule in ff.schedules()``, or ``await`` a list."""
        return Schedules(self._engine_of_runs, self._submissions)

    async def pause_lane(self, lane: str, *, reason: str = "") -> None:
        """Give none of a lane's work to workers. What runs goes on, and submissions are taken."""
        await self._set_lane_state(lane, LaneState.PAUSED, reason)

    async def drain_lane(self, lane: str, *, reason: str = "") -> None:
        """Take no submissions to a lane (``LaneClosed``), and finish what is in it."""
        await self._set_lane_state(lane, LaneState.DRAINING, reason)

    async def disable_lane(self, lane: str, *, reason: str = "") -> None:
        """Take no submissions to a lane and give none of its work to workers. What runs goes on."""
        await self._set_lane_state(lane, LaneState.DISABLED, reason)

    async def resume_lane(self, lane: str, *, reason: str = "") -> None:
        """Let a lane take and give work again."""
        await self._set_lane_state(lane, LaneState.ACTIVE, reason)

    async def _set_lane_state(self, lane: str, state: LaneState, reason: str) -> None:
        await self.engine.execute(
            SetLaneStateArgs(namespace=self.namespace, lane_id=lane, state=state, reason=reason)
        )

    async def run_worker(self, *, handle_signals: bool = False, **options: Any) -> None:
        """Run a worker in this process until it is cancelled.

        Args:
            handle_signals: drain and return on SIGTERM or SIGINT; at the second one stop at once.
            options: see ``WorkerOptions``; ``lanes`` defaults to those of the handlers.
        """
        from flowfabric.worker import stopped_by_signals

        await self.start()
        try:
            worker = self.worker(**options)
            with stopped_by_signals(worker) if handle_signals else nullcontext():
                await worker.run()
        finally:
            await self.stop()

    def worker(self, **options: Any) -> Worker:
        """Make a worker for the handlers registered here."""
        from flowfabric.worker import Worker, WorkerOptions

        lanes = tuple(sorted({handler.lane for handler in self.handlers.values()})) or (
            constants.DEFAULT_LANE,
        )
        return Worker(
            self.engine,
            self.handlers,
            namespace=self.namespace,
            options=WorkerOptions(**{"lanes": lanes, **options}),
            observer=self.metrics,
            tracing=self.tracing,
            dependency_overrides=self.dependency_overrides,
            declarations=self._declarations,
            open_engine=self._open_anew if self._store is None and self._engines.simulated is None else None,
        )

    @asynccontextmanager
    async def _open_anew(self) -> AsyncIterator[AnyEngine]:
        """Another engine over the same store, for another event loop."""
        twin = FlowFabric(self.url, namespace=self.namespace, token=self._token)
        await twin.start(scanners=False)
        try:
            yield twin.engine
        finally:
            await twin.stop()


def retention_ms_of(given: timedelta | float | None) -> int | None:
    """How long to keep what has ended: as given, else as ``FF_RETENTION`` says; None for ever.

    Raises:
        ValueError: ``FF_RETENTION`` is neither a duration nor ``off``.
    """
    if given is not None:
        return None if given == math.inf else milliseconds(given, "retention")
    text = variable("FF_RETENTION")
    if not text:
        return RETENTION_MS
    return None if text == "off" else parse_duration_ms(text)


def failed_retention_ms_of(
    given: timedelta | float | None = None, retention: timedelta | float | None = None
) -> int:
    """How long to keep what has failed or expired, so that somebody can still look at it.

    Args:
        given: as given, else as ``FF_FAILED_RETENTION`` says.
        retention: what was given for the rest; it counts here, too, as ``FF_RETENTION`` does.

    Raises:
        ValueError: a variable is neither a duration nor ``off``.
    """
    text = variable("FF_FAILED_RETENTION")
    if given is not None:
        kept_ms = None if given == math.inf else milliseconds(given, "failed_retention")
    elif text:
        kept_ms = None if text == "off" else parse_duration_ms(text)
    elif retention is not None or variable("FF_RETENTION"):
        kept_ms = retention_ms_of(retention)
    else:
        return FAILED_RETENTION_MS
    return SAFE_INTEGER_MAX if kept_ms is None else kept_ms
