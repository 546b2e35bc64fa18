"""Warnings about a user's code: how often they are logged, where they are shown, and how to silence them."""

import logging
import subprocess
import sys
from pathlib import Path

import pytest

import flowfabric
from flowfabric import FlowFabric, errors, sync
from flowfabric.observability.metrics import Metrics
from flowfabric.testing import simulate
from flowfabric.util import user_warnings
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric")


def app(**options):
    def mistake(place: str = "here", code: str = "VALUE_CHANGED") -> None:
        warn(log, Code[code], f"a mistake {place}", "Correct it")

    ff = options.pop("kind", FlowFabric)("memory://", **options)
    for name in ("first", "second"):
        ff.handler(name=name)(mistake)
    return ff


async def run(ff, handler="first", **arguments):
    await (await ff.submit(ff.handlers[handler].bind(**arguments))).result()


async def test_a_warning_is_logged_once_for_each_handler_and_place_and_always_counted(caplog):
    ff = app(metrics=Metrics())
    async with simulate(ff) as sim:
        for handler, place in [("first", "here"), ("first", "there"), ("second", "here")] * 2:
            await run(ff, handler, place=place)
    messages = [f"a mistake {place}. Correct it." for place in ("here", "there", "here")]
    assert [(one.code, one.message) for one in sim.warnings] == [("value_changed", one) for one in messages]
    assert caplog.messages == [f"{one} [value_changed]" for one in messages]
    assert b'ff_warning_total{code="value_changed"} 6.0' in ff.metrics.render()


async def test_a_warning_that_calls_for_action_is_logged_for_each_run():
    async with simulate(ff := app()) as sim:
        for _ in range(2):
            await run(ff, code="SIGNALS_UNREAD")
    assert len(sim.warnings) == 2


def test_each_simulation_starts_with_nothing_remembered():
    ff = app(kind=sync.FlowFabric)
    for _ in range(2):
        with simulate(ff) as sim:
            ff.submit("first").result()
        assert len(sim.warnings) == 1


@pytest.mark.slow
async def test_an_app_silences_only_its_own_workers_warnings(caplog):
    quiet, other = app(ignore_warnings=["value_changed"]), app()
    for ff, count in ((quiet, 0), (other, 1)):
        async with ff, ff.worker():
            await run(ff)
        assert len(caplog.messages) == count


async def test_a_simulation_silences_the_codes_of_the_deployed_app(monkeypatch):
    later = app()
    monkeypatch.setenv("FF_IGNORE_WARNINGS", "input_ignored, value_changed")
    async with simulate(ff := app()) as sim:
        await run(ff)
        assert not sim.warnings
        await sim.deploy(later)
        await run(ff)
        assert len(sim.warnings) == 1


def test_an_unknown_code_is_named_and_stops_no_program(monkeypatch, caplog):
    monkeypatch.setenv("FF_IGNORE_WARNINGS", "nobody_to_notify")
    FlowFabric(ignore_warnings=["value-changed"])
    misspelt, retired = caplog.messages
    assert "or write 'value_changed'" in misspelt
    assert "'nobody_to_notify'" in retired
    assert retired.endswith("[setting_ignored]")
    with pytest.raises(errors.InvalidInput, match="a list of codes"):
        FlowFabric(ignore_warnings="value_changed")


def test_the_rate_and_the_memory_are_bounded(caplog, monkeypatch):
    monkeypatch.setattr(user_warnings, "REMEMBERED_MAX", 10)
    for number in range(103):
        warn(log, Code.VALUE_CHANGED, f"mistake {number}", "Correct it")
    later = user_warnings.time.monotonic() + 60
    monkeypatch.setattr(user_warnings.time, "monotonic", lambda: later)
    for number in (99, 0):
        warn(log, Code.VALUE_CHANGED, f"mistake {number}", "Correct it")
    assert caplog.messages[100:] == ["mistake 0. Correct it. 3 more were not logged. [value_changed]"]


@pytest.mark.slow
def test_every_code_is_used():
    files = Path(flowfabric.__file__).parent.rglob("*.py")
    source = "".join(one.read_text() for one in files if one.name != "warning_codes.py")
    assert [code for code in Code if f"Code.{code.name}" not in source] == []


@pytest.mark.subprocess
@pytest.mark.parametrize("options", [[], ["-n", "1"]])
def test_pytest_prints_the_warnings_of_a_test_that_passes(tmp_path, options):
    (tmp_path / "test_shop.py").write_text(
        "from flowfabric import sync, testing\n"
        "def test_order():\n"
        "    ff = sync.FlowFabric()\n"
        "    @ff.handler\n"
        "    def order() -> int: return 'many'\n"
        "    with testing.simulate(ff): ff.submit(order).wait()\n"
    )
    command = [sys.executable, "-m", "pytest", *options]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert "test_shop.py::test_order\n  [result_unvalidated] " in printed
