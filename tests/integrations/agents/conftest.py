"""Whatever Pydantic AI's tasks do when their handler leaves, nothing of it may reach the log."""

import logging

import pydantic_ai
import pytest

pydantic_ai.BANNER_ENABLED = False  # and with it the check for updates


@pytest.fixture(autouse=True)
def _no_warnings(caplog):
    yield
    logged = [one.getMessage() for one in caplog.get_records("call") if one.levelno >= logging.WARNING]
    assert [one for one in logged if not ("has failed" in one or one.endswith("is stopped: lost"))] == []
