"""A notebook in a real kernel uses its latest code, or is told why it cannot."""

import os
import re
import time

import pytest

from tests.project.tree import ROOT

pytestmark = [pytest.mark.subprocess, pytest.mark.server]

IMPORTS = "import asyncio\nfrom flowfabric import FlowFabric, Task\n"
GUIDE = (ROOT / "docs/handlers.md").read_text(encoding="utf-8").partition("## Work in a notebook")[2]
START, DOUBLE, FINISH = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)

HEAD = "from __future__ import annotations\nfrom dataclasses import dataclass\n"
QUOTE = "@dataclass\nclass Quote:\n    {fields}\n"
STEP = "async def quote() -> Quote:\n    return Quote({values})\n"
OFFER = (
    "@ff.handler\nasync def offer(task: Task) -> dict:\n    return vars(await task.step('quote', quote))\n"
)
FROM_APP = "from flowfabric import Task\nfrom shop_app import ff\n"
EDITS = [
    ({"fields": "total: int", "values": "90"}, "{'total': 90}\n"),
    ({"fields": "total: int; tax: int", "values": "90, 17"}, "{'total': 90, 'tax': 17}\n"),
]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A function that runs cells, and returns their output and errors."""
    from jupyter_client.manager import run_kernel

    for variable in ("IPYTHONDIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    monkeypatch.setenv("FF_IGNORE_WARNINGS", "storage_unsafe,version_outdated,loop_blocked")
    with run_kernel(cwd=tmp_path) as kernel:

        def run(*cells):
            shown = []
            for cell in cells:
                kernel.execute_interactive(cell, timeout=60, stop_on_error=False, output_hook=shown.append)
            text = "".join(one["content"].get("text") or one["content"].get("evalue", "") for one in shown)
            return re.sub(r".*event loop.*\n(  .*\n)*", "", text)  # A loaded machine stalls the kernel.

        yield run


def printed(handler):
    return f"print(await (await ff.submit({handler})).result(30))"


def test_run_all_uses_the_new_code_with_the_guides_cell_and_warns_without_it(run):
    many = "print({await run.result(30) for run in await ff.submit_many(double, [1] * 40)})"
    assert run(IMPORTS, START, DOUBLE, many) == "{2}\n"
    assert run(IMPORTS, START, DOUBLE.replace("2 * number", "21 + number"), many) == "{22}\n"
    assert run(START, many) == "{22}\n"
    assert run(FINISH, IMPORTS, START, DOUBLE, many) == "{2}\n"

    unguarded = START.replace(START.partition("\n")[0], "if True:")
    assert run(unguarded, DOUBLE).count("[earlier_worker_running]") == 1


def test_a_step_returns_the_class_that_a_cell_has_defined_last(run):
    run(IMPORTS, START, OFFER)
    for edit, expected in EDITS:
        assert run((HEAD + QUOTE + STEP).format(**edit), printed("offer")) == expected


def test_autoreload_replaces_handlers_and_classes(run, tmp_path):
    def write(name, source, age_s):
        (tmp_path / f"{name}.py").write_text(source)
        os.utime(tmp_path / f"{name}.py", (time.time() - age_s,) * 2)

    write("shop_app", "from flowfabric import FlowFabric\nff = FlowFabric('memory://')", 60)
    run("%load_ext autoreload\n%autoreload 2", IMPORTS + FROM_APP, "await ff.start()")
    run("worker = asyncio.create_task(ff.run_worker())")
    for age_s, (edit, expected) in zip((60, 0), EDITS, strict=True):
        write("together", (HEAD + FROM_APP + QUOTE + STEP + OFFER).format(**edit), age_s)
        write("models", (HEAD + QUOTE).format(**edit), age_s)
        apart = f"{HEAD}{FROM_APP}from models import Quote\n{STEP}{OFFER.replace('offer', 'other')}"
        write("apart", apart.format(**edit), age_s)
        assert (
            run("import together, apart", printed("together.offer"), printed("apart.other")) == expected * 2
        )

    write("rival", FROM_APP + OFFER, 0)
    assert run("import rival") == "there is already a handler named 'offer'"


def test_only_code_in_a_file_runs_in_another_process(run, tmp_path):
    (tmp_path / "maths.py").write_text("def square(number):\n    return number * number\n")
    cell = """
from maths import square

def cube(number):
    return number ** 3

class Power:
    def __call__(self, number):
        return number ** 4

@ff.handler
async def stepping(task: Task, name: str):
    function = {"square": square, "cube": cube, "Power": Power()}[name]
    return await task.with_options(process=True).step("compute", function, 3)

ff.handler(process=True)(square)
ff.handler(process=True)(cube)
"""
    run(IMPORTS, START, cell)
    assert run(printed("'square', 3"), printed("stepping, 'square'")) == "9\n9\n"
    for call, name in (("'cube', 3", "cube"), ("stepping, 'cube'", "cube"), ("stepping, 'Power'", "Power")):
        run(f"run = await ff.submit({call})\nawait run.wait()")
        *_, problem, advice = run("print(await run.explain())").splitlines()
        assert re.match(f"The run failed .*: {name} is defined in a notebook .* Move it into a .py", problem)
        assert advice == "Fix the cause, and then replay the run."
