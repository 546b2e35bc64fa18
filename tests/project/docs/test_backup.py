"""The commands of the page about backups, run as they stand there."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from flowfabric import FlowFabric, errors
from tests.project.tree import ROOT
from tests.support.postgres import Server, binaries

pytestmark = [pytest.mark.subprocess, pytest.mark.server]

PAGE = (ROOT / "docs" / "backup.md").read_text(encoding="utf-8")


def commands(section: str) -> list[str]:
    """The blocks of a section that can be run: first the backup, then the restore."""
    [text] = re.findall(rf"^## {section}$(.*?)(?=^## |\Z)", PAGE, re.MULTILINE | re.DOTALL)
    return re.findall(r"```sh\n(.*?)```", text, re.DOTALL)


@pytest.mark.slow
@pytest.mark.parametrize("section", ["SQLite", "PostgreSQL"])
async def test_a_restored_store_has_the_data_of_the_backup_and_accepts_new_work(
    section: str, tmp_path: Path
) -> None:
    server = Server({"max_connections": "20"}) if section == "PostgreSQL" else None
    url = f"sqlite:///{tmp_path}/work.db" if server is None else server.url()
    programs = f"{Path(sys.executable).parent}:{binaries()}:{os.environ['PATH']}"

    def run(script: str) -> None:
        told = {**os.environ, "PATH": programs, "FF_URL": url}
        subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=told, check=True, stdout=subprocess.DEVNULL)

    back_up, restore = commands(section)
    async with FlowFabric(url) as ff:
        kept = await ff.submit("mail", 1)
        run(back_up)
        lost = await ff.submit("mail", 2)
        feed = aiter(ff.subscribe("execution", after="start"))
        cursor = [await anext(feed) for _ in range(2)][-1].cursor
    run(restore)
    async with FlowFabric(url) as ff:
        assert await ff.run(kept.execution_id).state() == "waiting"
        with pytest.raises(errors.ExecutionNotFound):
            await ff.run(lost.execution_id).state()
        new = await ff.submit("mail", 3)
        assert (await anext(aiter(ff.subscribe("execution", after=cursor)))).execution_id == new.execution_id
    if server is not None:
        server.remove()
