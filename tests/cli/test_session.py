"""The session of every verb: an event loop, a store or a server, and error messages."""

import asyncio
import io
import sys

import pytest

from flowfabric.cli import main
from flowfabric.cli.exits import UsageError
from flowfabric.cli.output import print_json
from flowfabric.cli.session import run


async def fail() -> None:
    raise ValueError("no such address")


def test_an_error_carries_no_other_one_along(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)  # as where it is not installed
    with pytest.raises(ValueError, match="no such address") as raised:
        run(fail())
    assert raised.value.__context__ is None


@pytest.mark.parametrize(
    ("url", "token", "told"),
    [
        ("https://ana:secret@flows.example", "ff_t", "no user and no password"),
        (
            "https://flows.example",
            "ff_t\nff_u",
            "token is not valid: expected one word of visible ASCII characters",
        ),
    ],
)
def test_a_wrong_address_or_token_is_a_wrong_command_line(
    url: str,
    token: str,
    told: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("FF_TOKEN", token)
    assert main(["list", "--url", url]) == 2
    assert told in capsys.readouterr().err


def test_json_is_json_in_every_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    shown = {}
    for encoding in ("utf-8", "ascii", "cp1252"):
        written = io.BytesIO()
        monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding=encoding, newline="\n"))
        print_json({"name": "Zoë ✓"})
        shown[encoding] = written.getvalue()
    escaped = rb'{"name":"Zo\u00eb \u2713"}' + b"\n"
    assert shown == {"utf-8": '{"name":"Zoë ✓"}\n'.encode(), "ascii": escaped, "cp1252": escaped}


def test_ff_event_loop_chooses_the_loop_of_handlers_only(monkeypatch):
    async def loop_type():
        return type(asyncio.get_running_loop())

    default = run(loop_type())
    monkeypatch.setenv("FF_EVENT_LOOP", "selector")
    assert run(loop_type(), runs_handlers=True) is asyncio.SelectorEventLoop
    assert run(loop_type()) is default
    monkeypatch.setenv("FF_EVENT_LOOP", "select")
    with pytest.raises(UsageError, match="Set it to selector"):
        run(loop_type(), runs_handlers=True)
