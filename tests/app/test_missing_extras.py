"""The advice for a missing extra names packages that a registry has."""

import subprocess
import sys

import pytest

from flowfabric.util.extras import install_advice


@pytest.mark.subprocess
@pytest.mark.parametrize(
    ("extra", "module", "use"),
    [
        ("encrypt", "cryptography", "Encrypt({'k': bytes(32)})"),
        ("offload", "fsspec", "Offload('memory://blobs')"),
        ("http", "httpx", "FlowFabric('http://127.0.0.1:0').start()"),
    ],
)
def test_the_advice_installs_the_extras_requirement(extra, module, use):
    code = (
        f"import sys; sys.modules[{module!r}] = None; from flowfabric.codec import Encrypt, Offload; "
        f"from flowfabric.sync import FlowFabric; {use}"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert install_advice(extra) in ended.stderr.splitlines()[-1]
