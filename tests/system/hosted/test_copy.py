"""``copy`` on every kind of server, with the logins that a team has."""

import asyncio

import pytest

from flowfabric.cli import main
from flowfabric.cli.exits import OK
from flowfabric.cli.project import Project
from tests.copying.stores import content_of, copy, is_open, submit
from tests.kit.dump import differences

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]


def test_a_store_moves_to_a_server_and_away_with_its_projects_password_function(
    servers, tmp_path, monkeypatch
):
    first, hosted, last = (
        f"sqlite:///{tmp_path}/first.db",
        servers.url(tmp_path),
        f"sqlite:///{tmp_path}/last.db",
    )
    original = asyncio.run(submit(first, 3))
    asyncio.run(copy(first, hosted))

    module = f"project_{tmp_path.name}"
    app = f"FlowFabric({hosted.replace(':old@', '@')!r}, password=lambda: 'old')"
    (tmp_path / f"{module}.py").write_text(f"from flowfabric import FlowFabric\nff = {app}\n")
    monkeypatch.syspath_prepend(tmp_path)
    project = Project("manage.py flowfabric", "", lambda: (f"{module}:ff", set()), owns_process=False)
    assert main(["copy", last], project=project) == OK
    assert not asyncio.run(is_open(hosted))
    assert not list(differences(original, asyncio.run(content_of(last))))
