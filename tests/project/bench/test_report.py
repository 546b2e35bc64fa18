"""One command runs every benchmark, whatever happens to the earlier ones."""

import json
from functools import partial

import pytest

from bench import __main__ as command
from bench import fleet, peers, report, scale
from bench.scene import Figure


@pytest.fixture(autouse=True)
def _no_calibration(monkeypatch):
    monkeypatch.setattr(report, "task_us", float)
    monkeypatch.setattr(report, "fsync_us", float)


@pytest.mark.parametrize("problem", ["missed", "failed", None])
def test_all_benchmarks_run_and_the_problems_come_last(problem, monkeypatch, capsys, tmp_path):
    def measure(name, *_arguments, **_options):
        if (name, problem) == ("valkey", "failed"):
            raise RuntimeError
        return [Figure(name=name, value=int((name, problem) == ("valkey", "missed")), unit="", ceiling=0)]

    for module in (peers, scale, fleet):
        monkeypatch.setattr(module, "measure", measure)
    for name, module in command.SHARING.items():
        monkeypatch.setattr(module, "measure", partial(measure, name))
    monkeypatch.setattr(command.stops, "measure", partial(measure, "stops"))
    monkeypatch.setattr("bench.tokens.measure_paced", partial(measure, "tokens"))
    monkeypatch.setattr(command, "_measure_alone", measure)
    monkeypatch.setattr("sys.argv", ["bench", "--peers", "--json", str(tmp_path / "figures")])
    assert command.main() == bool(problem)
    assert capsys.readouterr().out.splitlines()[-1] == (f"{problem}: valkey" if problem else "")
    names = {figure["name"] for figure in json.loads((tmp_path / "figures").read_text())}
    assert names | {"valkey"} == {
        *peers.COMPARISONS,
        *scale.COMPARISONS,
        *fleet.SCENES,
        *command.NAMES,
        *command.SHARING,
        *command.VALKEY_NAMES,
    }


@pytest.mark.parametrize(("column", "status"), [("turn ms", 0), ("turns/s", 1)])
def test_a_goal_against_a_peer_compares_speeds(column, status, monkeypatch):
    medians = {"flowfabric": {column: 1}, "dbos": {column: 2}}
    monkeypatch.setattr(peers, "compare", lambda *_arguments, **_options: medians)
    monkeypatch.setattr("sys.argv", ["peers", "signal-loop"])
    assert peers.main() == status


@pytest.mark.parametrize(("own_mb", "status"), [(60, 0), (80, 1), (200, 1)])
def test_a_goal_for_a_cost_is_a_ceiling(own_mb, status, monkeypatch):
    medians = {"flowfabric": {"PSS MB": own_mb}, "celery": {"PSS MB": 100}}
    monkeypatch.setattr(peers, "compare", lambda *_arguments, **_options: medians)
    monkeypatch.setattr("sys.argv", ["peers", "celery-memory"])
    assert peers.main() == status


def test_a_backlog_is_level_if_every_burst_of_removal_clears_it():
    for phase in range(10):
        level = [(added, (added + phase) % 10) for added in range(36)]
        growing = [(added, overdue + added // 4) for added, overdue in level]
        assert fleet._growth("level", level).value == 0
        assert not fleet._growth("growing", growing).holds
