"""The messages for common mistakes in Django projects."""

from contextlib import contextmanager
from dataclasses import make_dataclass

import pytest
from django.apps import apps
from django.db import connection, transaction
from django.test import TestCase as DjangoCase
from django.utils.functional import SimpleLazyObject

from flowfabric import FlowFabric, RunFailed, Task
from flowfabric.codec import Unencodable
from flowfabric.errors import ExecutionNotFound
from flowfabric.integrations.django import submit
from flowfabric.integrations.django.backend import backend_of
from flowfabric.testing import simulate
from tests.integrations.django_project import configure

pytestmark = pytest.mark.server

NEVER_COMMITS = r"never commits.*django_db\(transaction=True\)"


@pytest.fixture
def model():
    configure()
    return apps.get_models()[0]


@pytest.fixture(params=["default", "joined"])
def backend(request):
    configure()
    chosen = backend_of(request.param)
    chosen.ff.handler(name="ship")(lambda: None)
    yield chosen
    del chosen.ff.handlers["ship"]
    chosen.stop()
    connection.close()


@contextmanager
def transaction_of_a_test():
    """Wrap a block as ``TestCase`` and the mark ``django_db`` wrap a test."""
    blocks = DjangoCase._enter_atomics()
    try:
        yield
    finally:
        DjangoCase._rollback_atomics(blocks)


async def test_a_model_as_a_value_gets_the_advice_to_pass_its_primary_key(model):
    ff = FlowFabric("memory://")

    @ff.handler
    async def load(task: Task, in_step):
        return await task.step("load", lambda: model(pk="1")) if in_step else model()

    @ff.handler
    async def ship(order_id: int): ...

    async with simulate(ff):
        for value in (model(), {"rows": [model()]}, SimpleLazyObject(model), model.objects.none()):
            for handler in (load, ship):
                with pytest.raises(Unencodable, match="primary key"):
                    await ff.submit(handler, value)
        for in_step in (False, True):
            with pytest.raises(RunFailed, match="Django model; pass its primary key"):
                await (await ff.submit(load, in_step)).result()


@pytest.mark.parametrize("place", ["order", "return"])
def test_a_model_as_an_annotation_gets_that_advice_and_no_other(model, place):
    def ship(order): ...

    for annotation in (model, list[model], make_dataclass("Parcel", [("order", model)])):
        ship.__annotations__ = {place: annotation}
        with pytest.raises(Unencodable, match="Django model; pass its primary key") as caught:
            FlowFabric("memory://").handler(ship)
        assert "dataclass" not in str(caught.value)


def test_a_run_that_a_test_never_commits_names_the_missing_mark(backend):
    with transaction_of_a_test():
        run, ff = submit("ship", backend=backend.alias), backend.started()
        keyed = submit("ship", backend=backend.alias, idempotency_key="lamp")
        by_id, by_key = ff.run(run.execution_id), ff.run(idempotency_key="lamp")
        for call in (run.result, run.cancel, lambda: run.signal("paid"), by_id.state, by_key.view):
            with pytest.raises(ExecutionNotFound, match=NEVER_COMMITS):
                call()
        with pytest.raises(ExecutionNotFound if backend.database else RuntimeError, match=NEVER_COMMITS):
            keyed.result()
        with pytest.raises(ExecutionNotFound, match="Check the id"):
            ff.run(idempotency_key="desk").view()
    with pytest.raises(ExecutionNotFound, match="Check the id"):
        by_key.view()


def test_an_ordinary_transaction_is_not_taken_for_a_test(backend):
    with transaction.atomic():
        with pytest.raises(ExecutionNotFound, match="Check the id"):
            submit("ship", backend=backend.alias).view()
        transaction.set_rollback(True)


@pytest.mark.parametrize("backend", ["default"], indirect=True)
def test_a_test_may_run_the_commit_hooks_itself(backend):
    with transaction_of_a_test():
        with DjangoCase.captureOnCommitCallbacks(execute=True) as hooks:
            run = submit("ship", backend=backend.alias)
        assert (run.state(), len(hooks)) == ("waiting", 1)
        run.cancel()
        run.delete()
        with pytest.raises(ExecutionNotFound, match="Check the id"):
            run.view()
