"""``flowfabric log``: a text for people, and every event in commit order for programs."""

import json

import pytest


def act(shell):
    """Pause one run, cancel three in bulk, and pause a lane. Return the id of the first run."""
    first, *_ = [shell.submit("greet", number) for number in range(3)]
    shell.out("pause", first)
    shell.out("cancel", "--kind", "greet", "--yes")
    shell.out("lane", "pause", "default")
    return first


def names(text):
    return [line.split("  ")[1].removeprefix("operator ") for line in text.splitlines()]


@pytest.mark.slow
def test_the_text_is_newest_first_with_one_line_for_a_bulk_action(shell):
    first = act(shell)
    text = shell.out("log")
    assert names(text) == ["lane_state_set", "bulk_started", "paused"]
    assert "state=done done=3 refused=0" in text
    assert names(shell.out("log", "--execution", first)) == ["cancelled", "paused"]


@pytest.mark.slow
def test_the_json_has_every_event_oldest_first_and_its_cursors_continue(shell):
    act(shell)
    events = [json.loads(line)["History"] for line in shell.out("log", "--json").splitlines()]
    assert [one["name"] for one in events] == ["paused", "bulk_started", *["cancelled"] * 3, "lane_state_set"]
    after = ("--cursor", events[0]["cursor"])
    assert [
        json.loads(line)["History"] for line in shell.out("log", "--json", *after).splitlines()
    ] == events[1:]
    assert names(shell.out("log", *after)) == ["lane_state_set", "bulk_started"]
