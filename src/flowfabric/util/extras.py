"""The advice for a missing extra."""

from __future__ import annotations

import re

from flowfabric.util import platform


def install_advice(extra: str) -> str:
    """Return a sentence with the command that installs an extra.

    The command names the extra's libraries, because FlowFabric itself is in no package registry.
    """
    from importlib import metadata  # noqa: PLC0415 - only error messages need it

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
