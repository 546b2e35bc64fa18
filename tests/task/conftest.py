"""These tests run on a distant store."""

import pytest

from flowfabric import step
from tests.worker.fixtures import app, did, sim_backend  # noqa: F401 - fixtures


@pytest.fixture
def do(did):  # noqa: F811 - a fixture
    """A declared step that adds its argument to the effects."""

    @step
    async def do(what: str) -> str:
        did.append(what)
        return what

    return do
