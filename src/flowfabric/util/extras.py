"""Checking that an extra is installed, and the advice if it is not."""

import re
from importlib import import_module
lazy from importlib import metadata

from flowfabric.util import platform


def require_extra(extra: str, error_type: type[Exception], *libraries: str) -> None:
    """Import an extra's libraries, or raise ``error_type`` with the command that installs them.

    Call this before the first use of a lazily imported name that needs the extra.
    """
    try:
        for library in libraries:
            import_module(library)
    except ModuleNotFoundError as missing:
        raise error_type(f"{missing.name} is not installed. {install_advice(extra)}") from missing


def install_advice(extra: str) -> str:
    """Return a sentence with the command that installs an extra.

    The command names the extra's libraries, because FlowFabric itself is in no package registry.
    """
    try:
        requirements = metadata.requires("flowfabric") or []
    except metadata.PackageNotFoundError:
        requirements = []
    marker = re.compile(rf"""extra == ['"]{re.escape(extra)}['"]""")
    libraries = [one.partition(";")[0].strip() for one in requirements if marker.search(one)]
    if not libraries:
        checkout = platform.quote(f".[{extra}]")
        return f"Install the {extra} extra with `pip install {checkout}` in FlowFabric's checkout."
    return f"Install the {extra} extra with `pip install {' '.join(map(platform.quote, libraries))}`."
