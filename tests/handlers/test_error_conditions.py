"""Which errors a list such as ``retry_on`` or ``give_up_on`` names."""

import pytest

from flowfabric import Retry
from flowfabric.handlers.error_conditions import is_listed


def group(*errors):
    return ExceptionGroup("", errors)


@pytest.mark.central
@pytest.mark.parametrize(
    ("error", "condition", "expected"),
    [
        (ConnectionResetError(), ConnectionError, True),
        (ConnectionResetError(), "ConnectionError", True),
        (KeyError(), ConnectionError, False),
        (Retry(category="busy"), "busy", True),
        (Retry(category="busy"), "transient", False),
        (group(KeyError(), ConnectionError()), ConnectionError, True),
        (group(KeyError(), group(ValueError(), Retry(category="busy"))), "busy", True),
        (group(KeyError(), ValueError()), ConnectionError, False),
        (group(KeyError()), ExceptionGroup, True),
    ],
)
def test_a_list_names_an_error_or_any_member_of_a_group(error, condition, expected):
    assert is_listed(error, (condition,)) is expected
