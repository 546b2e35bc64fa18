"""``sweep-blobs``, and coded values on the command line."""

import sys
from types import SimpleNamespace

import pytest

from flowfabric import sync
from flowfabric.codec import Offload


@pytest.mark.slow
def test_a_blob_is_shown_by_its_size_and_removed_by_the_second_sweep_if_unused(shell, tmp_path, monkeypatch):
    monkeypatch.setattr("flowfabric.engine.blob_sweeps.AGE_MS_MIN", 0)
    codec, url = Offload(tmp_path / "blobs", above=0), f"sqlite:///{tmp_path}/blobs.db"
    apps = SimpleNamespace(ff=sync.FlowFabric(url, codec=codec), plain=sync.FlowFabric(url))
    monkeypatch.setitem(sys.modules, "blob_apps", apps)
    with apps.ff as ff:
        run = ff.submit("greet", "ada")
    codec.encode(b"never referred to")
    assert "5 bytes, stored with the codec offload" in shell.out("--url", url, "show", run.execution_id)
    sweeps = [shell.json("--url", url, "sweep-blobs", "blob_apps:ff") for _ in range(2)]
    assert sweeps == [
        {"referenced": 1, "marked": 1, "removed": 0},
        {"referenced": 1, "marked": 0, "removed": 1},
    ]
    assert shell.run("sweep-blobs", "blob_apps:plain")[0] == 2
    assert "Offload is not among its codecs" in shell.err
