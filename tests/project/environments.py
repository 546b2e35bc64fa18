"""A virtual environment that has FlowFabric's dependencies, and none of its extras."""

import re
import sysconfig
import tomllib
import venv
from importlib import metadata
from pathlib import Path

from tests.project.tree import ROOT


def core_environment(folder):
    """Create the environment with links to this one's libraries, and return the folder of its programs."""
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": folder}))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    for requirement in project["dependencies"]:
        if ";" not in requirement:  # The others are for Windows.
            library = metadata.distribution(re.split(r"[<>=]", requirement)[0])
            for name in {file.parts[0] for file in library.files} - {".."}:
                (packages / name).symlink_to(library.locate_file(name))
    return folder / "bin"
