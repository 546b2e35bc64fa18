"""Running the code blocks of a page. ``docs/contributing/manual.md`` has the conventions."""

import ast
import asyncio
import importlib
import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
import tomllib
from contextlib import AsyncExitStack
from itertools import takewhile
from pathlib import Path
from types import ModuleType

import pytest

from flowfabric.cli.parser import parse_arguments
from flowfabric.client.flow_documents import read_flow
from tests.project.docs.pages import blocks
from tests.project.tree import ROOT

AN_ID = "5f0c3a52-6f0e-4c5b-9d57-0a35c4c3a7c5"


@pytest.fixture
def run_page(tmp_path, monkeypatch):
    """Runs the Python blocks of a page in order, as one module, in an empty folder."""
    module = ModuleType("page")
    monkeypatch.setitem(sys.modules, "page", module)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name in [name for name in os.environ if name.startswith("FF_")]:
        monkeypatch.delenv(name)

    async def run(page):
        async with asyncio.timeout(90), AsyncExitStack() as stack:
            vars(module).update(stack=stack, monkeypatch=monkeypatch)
            for block in blocks(page, "python"):
                if block.file is None:
                    await execute("\n" * block.line + block.code, page, module)
                elif "/" in block.file:
                    assert is_excerpt(block), f"line {block.line} is no excerpt of {block.file}"
                else:
                    (tmp_path / block.file).write_text(block.code)
                    if not block.file.startswith(("test_", "conftest")):
                        importlib.invalidate_caches()
                        await execute(f"from {Path(block.file).stem} import *", page, module)
        if list(tmp_path.glob("test_*.py")):
            run_pytest()

    yield run
    for file in tmp_path.glob("*.py"):
        if getattr(sys.modules.get(file.stem), "__file__", None) == str(file):
            del sys.modules[file.stem]


async def execute(code, page, module):
    compiled = compile(code, str(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if awaitable := eval(compiled, vars(module)):  # noqa: S307 - our own pages
        await awaitable


def is_excerpt(block):
    source, quoted = (ROOT / block.file).read_text(encoding="utf-8"), block.code.partition("\n")[2]
    return any(textwrap.indent(quoted, "    " * depth) in source for depth in range(4))


def run_pytest():
    plugins = ["-p", "pytest_asyncio.plugin", "-p", "flowfabric.testing.plugin"]
    pytest_ = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload", *plugins]
    subprocess.run([*pytest_, "--asyncio-mode=auto"], check=True)


def calls_of_the_command(page):
    """The arguments of each ``flowfabric`` in the console blocks of a page."""
    for block in blocks(page, "console"):
        for command, _ in block.commands:
            if found := re.search(r"(?:^(?:\w+=\S+ )*|\$\(|\| )flowfabric (.*)", command):
                line = (
                    re.sub(r"\$id\b|\bID\b", f"{{fp:7}}:{AN_ID}", found[1])
                    .replace("$flow", AN_ID)
                    .replace(" 2>", " >")
                )
                words = shlex.shlex(line, posix=True, punctuation_chars=True)
                words.whitespace_split = True
                yield list(takewhile(lambda word: word[:1] not in tuple("|&;<>)"), words))


def parse_commands(page):
    for words in calls_of_the_command(page):
        assert parse_arguments(words).verb == words[0]


def read_documents(page):
    for block in blocks(page, "json", "toml"):
        document = {"json": json, "toml": tomllib}[block.language].loads(block.code)
        if "members" in document:
            assert read_flow(block.code.encode(), "reader").members.keys() == document["members"].keys()


def with_needs(page):
    """Return the page as a parameter that is marked with the needs of its code."""
    code = "\n".join(block.code for block in blocks(page, "python"))
    needs = {r"support\.postgres": pytest.mark.server, "# test_|process=True|OpenAI": pytest.mark.subprocess}
    return pytest.param(page, marks=[marker for sign, marker in needs.items() if re.search(sign, code)])
