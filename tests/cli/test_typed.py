"""The command line reads typed states, times and numbers as the other interfaces do."""

import base64
from argparse import ArgumentTypeError
from dataclasses import dataclass
from decimal import Decimal

import pytest

from flowfabric import SyncTask
from flowfabric.cli.parser import build_parser
from flowfabric.cli.verbs.lists import filter_of
from flowfabric.contracts.filters import ExecutionFilter, state_condition
from flowfabric.settings import EVERYTHING
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate
from tests.cli.commands import PARSERS, options_of
from tests.contracts.typed import DURATIONS, REFUSED_TIMES, STATE_NAMES, TIMES

PARSER = build_parser()


@dataclass
class Decision:
    approved: bool
    amount: Decimal


def test_every_name_of_a_state_is_a_filter():
    for text, state in STATE_NAMES.items():
        selection = filter_of(PARSER.parse_args(["list", "--state", text]))
        assert selection == ExecutionFilter(**state_condition(state))


def test_since_takes_every_duration_and_time():
    for text in (*DURATIONS, *TIMES):
        assert filter_of(PARSER.parse_args(["list", "--since", text])).since == text


@pytest.mark.parametrize(("text", "advice"), REFUSED_TIMES.items())
def test_an_ambiguous_time_is_refused_with_advice(text, advice, capsys):
    with pytest.raises(SystemExit):
        PARSER.parse_args(["delete", "--since", text])
    assert advice in capsys.readouterr().err


def test_a_date_is_a_day_of_the_schedules_time_zone(shell):
    timing = ("--cron", "30 0 * * *", "--tz", "Europe/Berlin")
    upcoming = shell.out("schedule", "next", *timing[1:], "--after", "2026-12-26", "--count", "1")
    assert upcoming == "2026-12-26T00:30:00+01:00"
    shell.out("schedule", "create", "nightly", "report", *timing)
    assert shell.json("schedule", "backfill", "nightly", "2025-01-01", "2025-01-01T00:00Z")["count"] == 1


SEPARATED = ["1,000", "1.000", "1_000", "1 000", "1e3", "1k", "4,50"]


def options_with(*metavars):
    options = [option for parser in PARSERS.values() for option in options_of(parser).values()]
    return [option for option in options if option.metavar in metavars]


@pytest.mark.parametrize("text", SEPARATED)
def test_every_number_is_plain_digits_or_is_refused(text):
    options = options_with("N", "NAME=NUMBER")
    assert {"--priority", "--attempt", "--hard", "--max-usage"} <= {one.option_strings[0] for one in options}
    for option in options:
        prefix = "tokens=" if option.metavar == "NAME=NUMBER" else ""
        assert option.type(f"{prefix}1000") in (1000, ("tokens", 1000))
        with pytest.raises(ArgumentTypeError, match="write only digits"):
            option.type(prefix + text)


def test_every_option_with_a_duration_uses_the_shared_parser():
    for option in options_with("TIME"):
        assert option.type("1W") in (604_800_000, "1W")
        with pytest.raises(ArgumentTypeError, match="minutes or months"):
            option.type("1M")


@pytest.mark.parametrize(("name", "text"), [("max_memory", "1.000MB"), ("retention", "1.000d")])
def test_a_setting_with_a_thousands_separator_is_refused(name, text):
    [setting] = [setting for setting in EVERYTHING if setting.name == name]
    with pytest.raises(ValueError, match="such as"):
        setting.read(text)


@pytest.mark.slow
def test_typed_json_keeps_its_digits(shell):
    digits = "12345678901234567.890"
    document, ff = f'{{"amount":{digits}}}', FlowFabric()

    @ff.handler
    def refund(task: SyncTask, claim: dict) -> str:
        return str(task.wait_for_approval(payload_type=Decision).answers[0].payload.amount)

    with simulate(ff, url=shell.url) as sim:
        shell.url = sim.url
        shell.out("schedule", "create", "nightly", "refund", document, "--every", "1w")
        run = shell.json("schedule", "trigger", "nightly")["execution_id"]
        sim.advance(1)
        assert f'"input":{document}' in shell.out("show", run, "--json")
        link = shell.out("link", run, "approval", "--choice", f"Yes={document}", "--public-url", "https://a")
        assert digits.encode() in base64.urlsafe_b64decode(link.partition("#")[2] + "==")
        shell.out("approve", run, "--payload", document)
        sim.advance(1)
        assert ff.run(run).result() == digits
