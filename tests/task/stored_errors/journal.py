"""An exception's way through the journal, without a worker."""

import logging
import traceback
from types import SimpleNamespace

from flowfabric.task.journal.step_values import step_bytes, step_value
from flowfabric.task.stored_errors.exceptions import FAILURE_BYTES_MAX, StepFailure, error_of, failure_of


class HeldBack(BaseException):
    pass


def hold_back(reason):
    raise HeldBack(reason)


def stored(error):
    data = step_bytes("step", failure_of(error), StepFailure)
    assert len(data) <= FAILURE_BYTES_MAX + 100
    return data


def loaded(data, function=None):
    """The rebuilt exception. Logging it must never hold back."""
    error = error_of(
        step_value(SimpleNamespace(value=data, role="failure"), StepFailure), function, hold_back
    )
    record = logging.makeLogRecord({"msg": "%s %r", "args": (error, error)})
    assert record.getMessage()
    assert traceback.format_exception(error)
    return error


def rebuilt(error, function=None):
    return loaded(stored(error), function)


def raised_by(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except BaseException as error:  # noqa: BLE001 - it is the result
        return error
    raise AssertionError("nothing was raised")
