"""The Makefile sets up environments, here from wheels in a folder and without a package index."""

import hashlib
import os
import shutil
import subprocess
import sys
import zipfile

import pytest

from tests.project.tree import ROOT

pytestmark = [pytest.mark.subprocess, pytest.mark.slow]

TOOLS = ("cksum", "cut", "grep", "make", "sed", "tail", "touch")
FAILING_UV = '#!/bin/sh\necho "$UV_DEFAULT_INDEX $*" > uv-call\nexit 1\n'


def pin(checkout, requirements, name, files):
    """Build a wheel with these files, and make it the only entry of a list of requirements."""
    wheel, info = checkout / f"{name}-1-py3-none-any.whl", f"{name}-1.dist-info"
    metadata = {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
        f"{info}/RECORD": "",
    }
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, text in (files | metadata).items():
            member = zipfile.ZipInfo(path)
            member.external_attr = 0o100755 << 16
            archive.writestr(member, text)
    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    (checkout / "requirements" / requirements).write_text(f"{name}==1 --hash=sha256:{digest}\n")


@pytest.fixture
def checkout(tmp_path):
    folder = tmp_path / "a checkout"
    shutil.copytree(ROOT / "requirements", folder / "requirements")
    shutil.copy(ROOT / "Makefile", folder)
    (folder / "bin").mkdir()
    for tool in TOOLS:
        (folder / "bin" / tool).symlink_to(shutil.which(tool))
    (folder / "examples" / "document_review").mkdir(parents=True)
    (folder / "examples" / "document_review" / "demo.py").write_text("import needed")
    pin(folder, "run.txt", "needed", {"needed.py": "print('the demo ran')"})
    pin(folder, "site.txt", "mkdocs", {"mkdocs.py": "print('the site was built')"})
    return folder


def make(checkout, target, **variables):
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PIP_", "UV_"))
    }
    offline = {"PATH": str(checkout / "bin"), "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": checkout.as_uri()}
    return subprocess.run(
        ["make", target, f"PYTHON={sys.executable}", "ARGS="],
        cwd=checkout,
        env=inherited | offline | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    ).stdout


def test_the_demo_installs_only_its_own_packages_once_and_names_them(checkout):
    assert make(checkout, "demo").endswith("Successfully installed needed-1\nthe demo ran\n")
    assert [path.name for path in checkout.glob(".*venv")] == [".demo-venv"]
    assert make(checkout, "demo") == "the demo ran\n"


def test_a_package_with_another_hash_leaves_the_environment_unfinished(checkout):
    (checkout / "requirements" / "run.txt").write_text(f"needed==1 --hash=sha256:{'0' * 64}\n")
    assert "DO NOT MATCH THE HASHES" in make(checkout, "demo")
    assert list(checkout.glob(".demo-venv/.ready*")) == []


def test_a_missing_uv_is_installed_and_given_pips_index_and_pip_takes_over_if_it_fails(checkout):
    pin(checkout, "uv.txt", "uv", {"uv-1.data/scripts/uv": FAILING_UV})
    (checkout / "pip.conf").write_text("[global]\nindex-url = file:///mirror\n")
    output = make(checkout, "site", PIP_CONFIG_FILE="pip.conf")
    call = (checkout / "uv-call").read_text()
    assert call.startswith("file:///mirror pip install --python .site-venv/bin/python --require-hashes")
    assert "uv has failed" in output
    assert output.endswith("the site was built\n")


def test_pip_takes_over_if_the_index_has_no_uv(checkout):
    output = make(checkout, "site")
    assert "uv is not available" in output
    assert output.endswith("the site was built\n")
