"""The pytest plugin, as users see it."""

from importlib.metadata import entry_points

import pytest

pytestmark = pytest.mark.subprocess

pytest_plugins = ["pytester"]

TESTS = """
import pytest

@pytest.mark.asyncio
async def test_the_store_is_in_memory(ff_sim, ff_app):
    assert ff_app.engine.durability.store == "memory"

class TestOnAnotherStore:
    @pytest.fixture
    def ff_store_url(self, tmp_path):
        return f"sqlite:///{tmp_path}/work.db"

    @pytest.mark.asyncio
    async def test_the_store_can_be_chosen(self, ff_sim, ff_app):
        assert ff_app.engine.durability.store == "sqlite"
"""

LOADING = """
import sys

import pytest

def test_an_unrelated_test_loads_only_the_plugin(pytestconfig):
    assert pytestconfig.pluginmanager.has_plugin("flowfabric.fixtures")
    assert {name for name in sys.modules if name.startswith("flowfabric")} == {
        "flowfabric",
        "flowfabric.testing",
        "flowfabric.testing.fixtures",
        "flowfabric.testing.plugin",
        "flowfabric.testing.warning_summary",
        "flowfabric.util",
        "flowfabric.util.spelling",
        "flowfabric.util.user_warnings",
        "flowfabric.util.warning_codes",
    }
    assert sys.modules.keys().isdisjoint({"msgspec", "apsw", "asyncpg"})

@pytest.mark.asyncio
async def test_a_fixture_loads_its_dependencies(ff_sim, ff_app):
    @ff_app.handler
    async def greet(task, name: str) -> str:
        return f"hello {name}"

    assert await (await ff_app.submit(greet, "Ada")).result() == "hello Ada"

def test_every_public_name_resolves():
    from flowfabric import testing

    assert set(testing.__all__) <= set(dir(testing))
    assert all(callable(getattr(testing, name)) for name in testing.__all__)
    assert not hasattr(testing, "Nothing")
"""


def run_pytest(pytester, tests, *more):
    installed = {entry.name for entry in entry_points(group="pytest11")}
    pytester.makepyfile(tests)
    options = [] if "flowfabric" in installed else ["-p", "flowfabric.testing.plugin"]
    options += ["-p", "no:cacheprovider", "-p", "no:schemathesis", "-p", "no:randomly"]
    return pytester.runpytest_subprocess(*more, *options)


@pytest.mark.slow
def test_the_fixtures_give_a_simulation_on_the_chosen_store(pytester):
    run_pytest(pytester, TESTS).assert_outcomes(passed=2)


@pytest.mark.slow
def test_the_plugin_imports_nothing_heavy_until_a_fixture_is_used(pytester):
    run_pytest(pytester, LOADING).assert_outcomes(passed=3)


@pytest.mark.slow
def test_pytest_works_without_pytest_asyncio(pytester):
    pytester.makepyfile(hiding="import sys; sys.modules['pytest_asyncio'] = None")
    result = run_pytest(pytester, "def test_nothing(): pass", "-p", "hiding", "-p", "no:asyncio")
    result.assert_outcomes(passed=1)
