"""FlowFabric's side of each comparison, at its smallest size. The workloads check their own work."""

import os

import pytest

from bench import peers, scale
from bench.rig import StoreSetup, open_rig
from bench.scene import descendants

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]

COMPARISONS = peers.COMPARISONS | scale.COMPARISONS
SAME_AS_VALKEY = ("postgres", "sqlite")
SIZES = {"valkey": 20, "waiting-runs": 10}


@pytest.mark.parametrize("name", [name for name in COMPARISONS if name not in SAME_AS_VALKEY])
def test_a_workload_does_its_work_and_leaves_no_process(name) -> None:
    module = "flowfabric" if name == "valkey" else scale.MODULE
    store = StoreSetup("postgres" if name == "open-transaction" else "valkey")
    before = descendants(os.getpid())
    with open_rig(module, store) as rig:
        row = COMPARISONS[name].workload(rig, SIZES.get(name, 1), 0.2)
        started = descendants(os.getpid()) - before
    assert started
    assert not started & descendants(os.getpid())
    assert row
    assert row.keys() >= getattr(COMPARISONS[name], "ceilings", {}).keys() - {"conflicts %"}
