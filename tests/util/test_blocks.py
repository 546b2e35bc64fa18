"""A block passes, swallows or replaces an exception as one of ``contextlib`` does, without changing it."""

import dataclasses

import pytest

from flowfabric.util.blocks import transparent_context


@dataclasses.dataclass(frozen=True)
class Declined(Exception):
    code: int


@transparent_context
def translating():
    try:
        yield
    except KeyError:
        pass
    except OSError as error:
        raise ValueError from error


@pytest.mark.parametrize("error", [Declined(402), StopIteration()])
def test_an_exception_passes_unchanged(error):
    with pytest.raises(type(error)) as raised, translating():
        raise error
    assert raised.value is error


def test_an_exception_can_be_swallowed_or_replaced():
    with translating():
        raise KeyError
    with pytest.raises(ValueError, match=r"^$"), translating():
        raise OSError
