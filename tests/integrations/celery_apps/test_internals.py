"""The parts of Celery that are not its public interface are as the integration expects, and in one module."""

import ast
import inspect
from pathlib import Path

import pytest
from celery import _state, beat
from celery.app import amqp, task, trace
from celery.worker.request import Request

from flowfabric.integrations.celery import internals

pytestmark = pytest.mark.central

PUBLIC_MODULES = {"celery", "celery.exceptions", "celery.schedules", "celery.utils.time"}


@pytest.mark.parametrize(
    ("function", "parameters"),
    [
        (trace.trace_task, "task uuid args kwargs request opts"),
        (trace.setup_worker_optimizations, "app hostname"),
        (Request.on_accepted, "self pid time_accepted"),
        (Request.on_success, "self failed__retval__runtime kwargs"),
        (Request.on_failure, "self exc_info send_failed_event return_ok"),
        (Request.on_timeout, "self soft timeout"),
        (Request._announce_revoked, "self reason terminated signum expired"),
        (beat.Scheduler.apply_async, "self entry producer advance kwargs"),
        (beat.Scheduler.apply_entry, "self entry producer"),
        (beat.Scheduler.install_default_entries, "self data"),
        (task.Task._get_exec_options, "self"),
        (_state._set_task_join_will_block, "blocks"),
    ],
    ids=lambda value: getattr(value, "__qualname__", ""),
)
def test_a_function_has_its_parameters(function, parameters):
    assert " ".join(inspect.signature(function).parameters) == parameters


def test_values_have_their_form(app):
    assert trace.trace_ok_t._fields == ("retval", "info", "runtime", "retstr")
    assert amqp.task_message._fields == ("headers", "properties", "body", "sent_event")
    assert (app.conf.task_protocol, task.Task.Strategy) == (internals.PROTOCOL, internals.DEFAULT_STRATEGY)
    assert task.Task.Request == internals.DEFAULT_REQUEST
    assert internals.error_of(internals.info_of(error := KeyError()))[0] is error


def test_the_functions_of_chords_have_their_names(app):
    functions = app.backend.on_chord_part_return, app.tasks["celery.chord_unlock"].run
    assert tuple(one.__code__.co_name for one in functions) == internals.SENDS_CHORD_BODY
    assert (app.backend.chord_error_from_stack.__code__.co_name,) == internals.FAILS_CHORD_BODY


def test_no_other_module_imports_celerys_internals():
    for path in set(Path(internals.__file__).parent.glob("*.py")) - {Path(internals.__file__)}:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] in ("celery", "billiard"):
                assert node.module in PUBLIC_MODULES, path.name
                assert not any(one.name.startswith("_") for one in node.names), path.name
