"""Installs the lowest versions that pyproject.toml allows, and runs the tests that use those libraries."""

import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.project.tree import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]

# The lowest Pydantic AI and MCP need more than the lowest of our other extras, so each has an environment.
ENVIRONMENTS = {
    "main": (
        sorted(set(EXTRAS) - {"dev", "mcp", "pydantic-ai"}),
        [
            "tests/contracts",
            "tests/server/test_wire.py",
            "tests/server/test_live.py",
            "tests/server/ui/test_page.py",
            "tests/server/test_sockets.py",
            "tests/observability",
            "tests/integrations",
            "tests/cli/test_over_http.py",
            "tests/cli/verbs/test_schedules.py",
            "tests/client/transactions",
            "--ignore=tests/integrations/agents",
            "--ignore=tests/integrations/mcp_tools",
            "--ignore=tests/integrations/sdks",
        ],
    ),
    "mcp": (["mcp"], ["tests/integrations/mcp_tools"]),
    "pydantic-ai": (["pydantic-ai"], ["tests/integrations/agents"]),
}
"""The extras that are pinned together, and the tests that run with them."""


def lowest(requirement: str) -> str:
    """The requirement as a constraint on its lower bound."""
    found = re.fullmatch(r"([\w.-]+)(?:\[.*\])?>=([^,]+),<[^;]+(;.*)?", requirement)
    assert found is not None, f"{requirement} has no lower bound"
    return f"{found[1]}=={found[2]}{found[3] or ''}"


def constraints(extras: list[str]) -> list[str]:
    asked = [*PROJECT["dependencies"], *(one for extra in extras for one in EXTRAS[extra])]
    return [lowest(one) for one in asked if not one.startswith("flowfabric[")]


def passes(extras: list[str], tests: list[str], folder: Path) -> bool:
    python, pins = folder / "bin" / "python", folder / "constraints.txt"
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    pins.write_text("\n".join(constraints(extras)))
    # The others are not needed by these tests, and would ask for newer versions than ours.
    unneeded = (
        "flowfabric[",
        "axe-",
        "celery",
        "google-genai",
        "groq",
        "import-linter",
        "langchain",
        "mypy",
        "ollama",
        "openai-agents",
        "playwright",
        "ruff",
        "schemathesis",
    )
    tools = [one for one in EXTRAS["dev"] if not one.startswith(unneeded)]
    ours = f".[{','.join({*ENVIRONMENTS['main'][0], *extras})}]"
    install = [ROOT / "requirements" / "install", folder, "--quiet"]
    subprocess.run([*install, "-c", pins, "-e", ours, *tools], cwd=ROOT, check=True)
    return (
        subprocess.run([python, "-m", "pytest", "-q", "--tb=short", *tests], cwd=ROOT, check=False).returncode
        == 0
    )


def main(names: list[str]) -> int:
    failed = []
    for name in names or ENVIRONMENTS:
        with tempfile.TemporaryDirectory(prefix="flowfabric-lowest-") as folder:
            if not passes(*ENVIRONMENTS[name], Path(folder)):
                failed.append(name)
    print(f"failed with the lowest versions: {', '.join(failed)}" if failed else "the lower bounds hold")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
