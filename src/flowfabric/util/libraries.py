"""The places of installed packages, whose code is not the application's."""

import site
import sys


def library_folders() -> tuple[str, ...]:
    """Return the folders of installed packages. On Windows, Python lists the environment's root too."""
    listed = (*site.getsitepackages(), site.getusersitepackages())
    return tuple(folder for folder in listed if folder != sys.prefix)
