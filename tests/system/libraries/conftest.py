"""Every test runs for each library, in an async handler and in a plain one."""

import pytest

from tests.system.libraries import databases, programs, web

CASES = [*web.CASES, *databases.CASES, *programs.CASES]


@pytest.fixture(params=CASES, ids=lambda case: case.step.__name__.removeprefix("with_"))
def case(request):
    request.param.prepare()
    return request.param


@pytest.fixture(params=["async", "plain"])
def style(request):
    return request.param


@pytest.fixture
def crash_once(sim):
    """A step that kills the worker the first time that it runs."""
    crashes = [sim.crash]

    async def crash_once() -> None:
        if crashes:
            await crashes.pop()()

    return crash_once
