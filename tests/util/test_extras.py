"""The advice for a missing extra is a command that works without FlowFabric in a registry."""

import shlex
import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement

from flowfabric.util.extras import install_advice
from flowfabric.util.platform import quote
from tests.project.tree import ROOT


@pytest.mark.parametrize(
    "extra", ["encrypt", "http", "metrics", "offload", "otel", "postgres", "server", "valkey"]
)
def test_the_command_installs_the_libraries_of_the_extra(extra):
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    program, verb, *libraries = shlex.split(install_advice(extra).split("`")[1])
    assert (program, verb) == ("pip", "install")
    assert set(map(Requirement, libraries)) == set(map(Requirement, declared[extra]))


def test_a_source_tree_that_is_not_installed_is_told_to_install_itself(monkeypatch):
    def requires(name):
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(metadata, "requires", requires)
    assert f"`pip install {quote('.[http]')}` in FlowFabric's checkout" in install_advice("http")
