"""A run's tenant on the command line."""

import asyncio
import json
import re

import pytest

from flowfabric import FlowFabric, Task

pytestmark = pytest.mark.slow


def submissions(shell):
    (shell.folder / "inputs.jsonl").write_text("1\n")
    (shell.folder / "flow.json").write_text(json.dumps({"kind": "pair", "members": {"a": {"kind": "job"}}}))
    return [
        ("submit", "job"),
        ("submit", "job", "--many", "inputs.jsonl"),
        ("flow", "submit", "flow.json"),
        ("schedule", "create", "nightly", "job", "--every", "1d"),
    ]


def tenant_of(shell, execution_id):
    return re.search(r"^tenant +(.*)$", shell.out("show", execution_id), re.MULTILINE)[1]


def test_every_command_that_submits_takes_a_tenant_and_filters_select_by_it(shell):
    other = shell.submit("job", None, "--tenant", "globex")
    for words in submissions(shell):
        shell.out(*words, "--tenant", "acme")
    shell.out("schedule", "trigger", "nightly")
    listed = shell.json("list", "--tenant", "acme")["executions"]
    assert [tenant_of(shell, row["execution_id"]) for row in listed] == ["acme"] * 4
    assert shell.json("cancel", "--tenant", "acme", "--yes") == {"count": 4}
    assert shell.state(other) == "waiting"
    shell.out("list", "--tenant", "acne")
    assert "no retained run has the tenant 'acne'" in shell.err


def test_a_replay_and_a_fork_may_name_another_tenant(shell):
    ff = FlowFabric(shell.url)

    @ff.handler
    async def job(task: Task) -> None:
        await task.step("first", int)

    async def complete():
        async with ff, ff.worker():
            return (await (await ff.submit(job, tenant="acme")).wait()).execution_id

    run = asyncio.run(complete())
    assert tenant_of(shell, shell.out("fork", run, "first")) == "acme"
    assert tenant_of(shell, shell.out("fork", run, "first", "--tenant", "globex")) == "globex"
    assert shell.run("replay", "--kind", "job", "--new-tenant", "initech", "--yes")[0] == 2
    shell.out("replay", run, "--new-tenant", "initech")
    assert tenant_of(shell, run) == "initech"


@pytest.mark.parametrize("bad", ["", "a\nb", "x" * 257], ids=["empty", "control", "long"])
def test_a_bad_tenant_is_refused_and_nothing_is_stored(shell, bad):
    waiting = shell.submit("job")
    for words in (*submissions(shell), ("list",), ("cancel", "--kind", "job", "--yes")):
        try:
            code = shell.run(*words, "--tenant", bad)[0]
        except SystemExit as usage:
            code = usage.code
        assert code, words
        assert "tenant" in shell.err
    assert [row["execution_id"] for row in shell.json("list", "--open")["executions"]] == [waiting]
    assert "nightly" not in shell.out("schedule", "list")
