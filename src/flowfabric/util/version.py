"""The installed version of FlowFabric."""

lazy from importlib.metadata import PackageNotFoundError, version


def installed_version() -> str:
    """Return the installed package's version, or ``"not installed"``."""
    try:
        return version("flowfabric")
    except PackageNotFoundError:
        return "not installed"
