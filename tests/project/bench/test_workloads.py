"""FlowFabric's side of each comparison, at its smallest size. The workloads check their own work."""

import os
import sys

import pytest

from bench import peers, provider_limits, scale, stops, strict_provider, tenant_turns
from bench.rig import StoreSetup, open_rig
from bench.scene import descendants
from bench.tokens import measure_paced

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]

COMPARISONS = peers.COMPARISONS | scale.COMPARISONS
SAME_AS_VALKEY = ("postgres", "sqlite", "celery-threads-sqlite", "celery-prefork-sqlite", "celery-100ms")
SIZES = {"valkey": 20, "valkey-sync": 20, "celery-threads": 20, "celery-prefork": 20, "waiting-runs": 10}
SIZES |= {
    "celery-10ms": 20,
    "celery-10ms-late": 20,
    "process": 20,
    "celery-memory": 600,
    "celery-replacement": 50,
}


@pytest.mark.parametrize("name", [name for name in COMPARISONS if name not in SAME_AS_VALKEY])
def test_a_workload_does_its_work_and_leaves_no_process(name, monkeypatch, tmp_path) -> None:
    comparison = COMPARISONS[name]
    module = comparison.package + comparison.own if name in peers.COMPARISONS else scale.MODULE
    store = StoreSetup("postgres" if name == "open-transaction" else "valkey")
    # Worker commands run in the peers' environment. That of the tests has all that they need but pandas.
    monkeypatch.setattr("bench.rig.PEERS_PYTHON", sys.executable)
    (tmp_path / "pandas.py").write_text("from numpy import array as Series")
    before = descendants(os.getpid())
    with open_rig(module, store, str(tmp_path)) as rig:
        row = comparison.workload(rig, SIZES.get(name, 1), 0.2)
        started = descendants(os.getpid()) - before
    assert started
    assert not started & descendants(os.getpid())
    assert row
    assert row.keys() >= getattr(comparison, "ceilings", {}).keys() - {"conflicts %"}


def test_the_workload_of_paced_tokens_does_its_work() -> None:
    figures = measure_paced(StoreSetup("valkey"), tokens=10, rounds=1)
    assert [figure.value > 0 for figure in figures] == [True] * 4


def test_the_workload_of_stops_does_its_work() -> None:
    [ratio] = stops.measure(StoreSetup("valkey"), rounds=1, samples=1)
    assert ratio.value > 0


def test_the_workloads_of_tenants_do_their_work() -> None:
    with open_rig(tenant_turns.MODULE, StoreSetup("valkey")) as rig:
        assert tenant_turns.small_tenant(rig, 1_000, 0)["starts"] < 500
    with open_rig(tenant_turns.MODULE, StoreSetup("valkey")) as rig:
        assert tenant_turns.job_cost(rig, 2, 100)["CPU µs a job"] > 0


def test_the_workload_of_a_providers_limits_does_its_work() -> None:
    requests, tokens, share, _ = provider_limits.measure(StoreSetup("valkey"), jobs=400, window_s=1)
    assert 0 < requests.value <= requests.ceiling
    assert 0 < tokens.value <= tokens.ceiling
    assert 0 < share.value <= 100


def test_the_workload_of_a_provider_that_counts_each_second_does_its_work() -> None:
    failed, share, refused = strict_provider.measure(StoreSetup("valkey"), window_s=3)
    assert failed.value == 0
    assert 0 < share.value <= 100
    assert refused.value < 100
