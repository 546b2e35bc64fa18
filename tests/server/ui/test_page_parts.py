"""The web page's own calculations: boxes of graphs and labels."""

import hashlib
from importlib.resources import files

import pytest

from flowfabric.contracts.flows import FlowGraph, FlowMemberInfo, GraphEdge
from flowfabric.server.ui.flows import boxes_of
from flowfabric.server.ui.formats import payload, summary


def boxes(edges, failed=()):
    """Members are named by their kind and a number."""
    members = [
        FlowMemberInfo(
            position=0,
            execution_id=name,
            execution_kind=name.split()[0],
            public_state="failed" if name in failed else "completed",
        )
        for name in dict.fromkeys(name for edge in edges for name in edge)
    ]
    graph = FlowGraph(members=members, edges=[GraphEdge(upstream=up, downstream=down) for up, down in edges])
    return [(box.members[0].execution_id, len(box.members), box.after) for box in boxes_of(graph)]


def test_members_of_one_kind_with_the_same_neighbours_share_a_box_that_shows_its_failure():
    edges = [("split", f"part {n}") for n in range(200)] + [("part 0", "check")]
    assert boxes(edges, failed=["part 7"]) == [
        ("split", 1, []),
        ("part 0", 1, [0]),
        ("part 7", 199, [0]),
        ("check", 1, [1]),
    ]


def test_many_parallel_chains_are_drawn_as_one():
    assert boxes([(f"fetch {n}", f"parse {n}") for n in range(200)]) == [
        ("fetch 0", 200, []),
        ("parse 0", 200, [0]),
    ]


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"[1]", "[\n  1\n]"),
        (b"{plain", "{plain"),
        (b"\xff\xfe", "2 bytes of binary data"),
        (b"x" * 11, "xxxxxxxxxx\n… 11 bytes in total"),
    ],
)
def test_any_payload_can_be_shown(data, shown):
    assert payload(data, 10) == shown


def test_an_input_that_is_cut_off_still_reads_as_a_line():
    assert summary('{"order":7,"to":"a, \\u00e4","note":"cut of') == "order 7 · to a, ä · note cut of"
    assert summary('{"items":[],"extra":{},"sizes":[1]}') == "items [] · extra {} · sizes 1"


def test_vendored_scripts_are_unchanged_and_have_their_licences():
    vendor = files("flowfabric.server.ui") / "static/vendor"
    scripts = sorted(vendor.glob("*.js"))
    sums = [f"{hashlib.sha256(script.read_bytes()).hexdigest()}  {script.name}" for script in scripts]
    assert sums == (vendor / "SHA256SUMS").read_text().splitlines()
    assert all((vendor / script.name.replace("min.js", "LICENSE")).is_file() for script in scripts)
