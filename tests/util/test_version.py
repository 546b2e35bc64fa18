"""The version that the command line and the server report."""

from importlib.metadata import PackageNotFoundError
from unittest.mock import Mock

from flowfabric.util import version


def test_a_checkout_on_the_path_reports_that_it_is_not_installed(monkeypatch):
    monkeypatch.setattr(version, "version", Mock(side_effect=PackageNotFoundError))
    assert version.installed_version() == "not installed"
