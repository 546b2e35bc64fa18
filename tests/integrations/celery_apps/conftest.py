"""Celery apps for tests in this process. None has a broker that could be reached."""

from functools import partial

import pytest


def define(app, function=None, **options):
    """Declare a task of one app only, under its function's name. The function may be a lambda."""
    if function is None:
        return partial(define, app, **options)

    def run(*args, **kwargs):
        return function(*args, **kwargs)

    return app.task(**{"name": function.__name__, "shared": False, **options})(run)


@pytest.fixture
def did():
    return []


@pytest.fixture
def app(monkeypatch):
    """An app with results in memory. Celery's state of the whole process is restored afterwards."""
    from celery import Celery, _state, signals
    from celery.app import trace

    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    monkeypatch.setattr(_state, "default_app", None)
    monkeypatch.setattr(_state, "_task_join_will_block", False)
    before = {one: list(one.receivers) for one in vars(signals).values() if isinstance(one, signals.Signal)}
    made = Celery("shop", broker="memory://", backend="cache+memory://")
    made.conf.update(worker_pool="threads", worker_concurrency=2)
    made.define = partial(define, made)
    yield made
    trace.reset_worker_optimizations(made)
    made.close()
    for one, receivers in before.items():
        one.receivers[:] = receivers
        one.sender_receivers_cache.clear()


@pytest.fixture
def ff():
    from flowfabric import sync

    with sync.FlowFabric("memory://", strict=True) as made:
        yield made


@pytest.fixture
def faults(ff, monkeypatch):
    """The errors with which the next submissions fail after they have taken effect."""
    from flowfabric.contracts import CreateExecutionArgs

    monkeypatch.setattr("flowfabric.integrations.celery.store_calls.PAUSE_MS_MAX", 1)
    engine, left = ff._app.engine, []
    execute = engine.execute

    async def lose_reply(command, **options):
        result = await execute(command, **options)
        if isinstance(command, CreateExecutionArgs) and left:
            raise left.pop()
        return result

    monkeypatch.setattr(engine, "execute", lose_reply)
    return left
