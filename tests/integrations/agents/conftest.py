"""Pydantic AI's tasks must log no warning when their handler leaves the worker."""

import logging

import pydantic_ai
import pytest

pydantic_ai.BANNER_ENABLED = False  # and with it the check for updates


@pytest.fixture(autouse=True)
def _no_warnings(caplog):
    yield
    logged = [one.getMessage() for one in caplog.get_records("call") if one.levelno >= logging.WARNING]
    assert [one for one in logged if not ("has failed" in one or one.endswith("is stopped: lost"))] == []
