"""``--until`` and ``--contains``."""

import json

import pytest

from flowfabric.cli import main
from flowfabric.sync import FlowFabric
from flowfabric.util.platform import quote
from tests.support.codecs import CLASSIFIED, EncryptClassified

pytestmark = pytest.mark.slow


@pytest.fixture
def url(tmp_path):
    url = f"sqlite:///{tmp_path}/work.db"
    with FlowFabric(url, codec=EncryptClassified()) as ff:
        ff.submit_many("mail", ["ada@example.org", "bo@example.org", CLASSIFIED])
    return url


@pytest.mark.parametrize("verb", ["list", "export"])
def test_a_search_prints_its_matches_and_notes_what_it_could_not_read(url, capsys, verb):
    assert main([verb, "--url", url, "--contains", "ADA@"]) == 0
    out, err = capsys.readouterr()
    assert out.count("mail") == 1
    assert "input or result: 1." in err


def test_a_bulk_action_applies_and_shows_until(url, capsys):
    main(["cancel", "--url", url, "--until", "1h", "--yes"])
    main(["cancel", "--url", url, "--until", "2999-01-01"])
    assert f"--until {quote('2999-01-01 00:00:00.000Z')}" in capsys.readouterr().err
    with FlowFabric(url) as ff:
        assert ff.runs(state="open").count() == 3


def test_only_a_search_reports_its_extent_in_json(url, capsys):
    main(["list", "--url", url, "--json"])
    main(["list", "--url", url, "--json", "--contains", "ada@"])
    plain, search = map(json.loads, capsys.readouterr().out.splitlines())
    assert set(plain) == {"executions", "total_returned", "next_cursor", "looked_back_to"}
    assert (search["searched"], len(search["unreadable"])) == (3, 1)
