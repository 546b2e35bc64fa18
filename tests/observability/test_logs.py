"""The fields of a log line, and the redaction of secrets."""

import io
import json
import logging
import re
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from flowfabric import FlowFabric, Task
from flowfabric.engine.engine import Engine
from flowfabric.observability import logs
from flowfabric.observability.logs import (
    FieldsFilter,
    JsonLines,
    TextLines,
    bound,
    message_of,
)
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.stores.memory import MemoryStore
from flowfabric.util.redaction import MASK, mask
from tests.support.planted_secrets import ENCODINGS, PLANTED, found_in
from tests.worker.stage import working

CANARIES = {
    "api token": "ff_CANARY78901234567890123456789012345678901234",
    "waitpoint token": "k1:" + "c0ffee00" * 8,
    "waitpoint link": "https://flows.example/w/#" + "eyJlIjoi" * 8,
    "store password": "CANARYpassword",
}


@pytest.fixture
def lines() -> Iterator[io.StringIO]:
    """What our loggers write as JSON."""
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(JsonLines())
    handler.addFilter(FieldsFilter())
    logger = logging.getLogger("flowfabric")
    before = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    yield stream
    logger.removeHandler(handler)
    logger.setLevel(before)


def entries(stream: io.StringIO) -> list[dict[str, object]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def record(message: str, *args: object) -> logging.LogRecord:
    return logging.LogRecord("flowfabric.test", logging.WARNING, __file__, 1, message, args, None)


def test_a_line_of_json_has_the_stack_without_secrets() -> None:
    logged = record("here")
    logged.stack_info = f"Stack (most recent call last):\n  connect({CANARIES['api token']!r})"
    stack = json.loads(JsonLines().format(logged))["stack"]
    assert stack.startswith("Stack (most recent call last):\n  connect(")
    assert "CANARY" not in stack


def test_a_line_of_json_is_one_object_with_its_fields() -> None:
    with bound(lane="images", attempt_index=2):
        line = JsonLines().format(record("two\nlines of %s", "text"))
    assert "\n" not in line
    entry = json.loads(line)
    assert entry["time"].endswith("Z")
    del entry["time"]
    assert entry == {
        "level": "warning",
        "logger": "flowfabric.test",
        "message": "two\nlines of text",
        "lane": "images",
        "attempt_index": 2,
    }


def test_a_line_for_people_has_its_fields_behind_it() -> None:
    with bound(lane="images"):
        assert TextLines().format(record("hello")).endswith("WARNING flowfabric.test: hello [lane=images]")
    assert TextLines().format(record("hello")).endswith("hello")


def test_an_exception_is_in_the_entry() -> None:
    error = ValueError("broken")
    failed = logging.LogRecord("x", logging.ERROR, __file__, 1, "oh", (), (ValueError, error, None))
    assert "ValueError: broken" in json.loads(JsonLines().format(failed))["exception"]


def test_fields_end_with_their_block() -> None:
    with bound(a=1):
        with bound(b=2):
            assert dict(logs.bound_fields()) == {"a": 1, "b": 2}
        assert dict(logs.bound_fields()) == {"a": 1}
    assert dict(logs.bound_fields()) == {}


@pytest.mark.parametrize("is_async", [True, False])
async def test_log_lines_of_a_handler_carry_its_execution_and_worker(
    lines: io.StringIO, *, is_async: bool
) -> None:
    app = FlowFabric(store=MemoryStore())
    log = logging.getLogger("flowfabric.mine")

    if is_async:

        @app.handler(name="talk", lane="images")
        async def talk(task: Task) -> None:
            log.info("from the handler")
    else:

        @app.handler(name="talk", lane="images")
        def talk_plainly() -> None:
            log.info("from the handler")

    async with app, working(app) as worker:
        run = await app.submit("talk", lane="images")
        await run.result()
        [entry] = [one for one in entries(lines) if one["message"] == "from the handler"]
        assert entry["execution_id"] == run.execution_id
        assert (entry["lane"], entry["attempt_index"], entry["execution_kind"]) == ("images", 0, "talk")
        assert entry["worker_instance_id"] == worker.instance_id
    assert dict(logs.bound_fields()) == {}


async def test_every_line_of_a_request_has_its_id(lines: io.StringIO) -> None:
    async with Engine(MemoryStore()) as engine:
        service = Service(engine, ServerOptions(access_log=True))
        transport = httpx.ASGITransport(make_app(service))
        async with httpx.AsyncClient(transport=transport, base_url="http://server") as client:
            await client.get("/healthz", headers={"X-Request-Id": "r-1"})
            await client.get("/nowhere", headers={"X-Request-Id": "r-2"})
    told = [
        (one["request_id"], one["message"]) for one in entries(lines) if one["logger"] == "flowfabric.access"
    ]
    assert [request_id for request_id, _ in told] == ["r-1", "r-2"]
    assert str(told[0][1]).startswith("GET /healthz 200 ")
    assert str(told[1][1]).startswith("GET unknown 404 ")


@pytest.mark.parametrize("secret", CANARIES.values(), ids=CANARIES.keys())
@pytest.mark.parametrize("formatter", [JsonLines(), TextLines()], ids=["json", "text"])
def test_a_secret_that_strays_into_a_line_is_masked(formatter: logging.Formatter, secret: str) -> None:
    strayed = record("it is %s", f"postgresql://ana:{secret}@db/work" if "password" in secret else secret)
    assert secret not in formatter.format(strayed)
    assert MASK in formatter.format(strayed)


def test_text_without_a_secret_is_not_redacted() -> None:
    harmless = "execution {fp:7}:01997b3e-8000-7000-8000-000000000000 of ff_lane at http://host:9090/v1"
    assert mask(harmless) == harmless
    assert mask("Authorization: Bearer abc.def") == f"Authorization: Bearer {MASK}"


async def test_no_token_appears_in_a_servers_log_or_repr(lines: io.StringIO) -> None:
    token = CANARIES["api token"]
    options = ServerOptions(access_log=True, tokens=(entry_for(token, "ana", (Role.READ,), None),))
    async with Engine(MemoryStore()) as engine:
        service = Service(engine, options)
        transport = httpx.ASGITransport(make_app(service))
        async with httpx.AsyncClient(transport=transport, base_url="http://server") as client:
            for path in ("/v1/server", f"/v1/{token}", "/v1/executions", f"/v1/executions/{token}"):
                await client.get(path, headers={"Authorization": f"Bearer {token}"})
            await client.get("/v1/server", headers={"Authorization": f"Bearer {token}x"})
    assert len(entries(lines)) >= 5
    for shown in (lines.getvalue(), repr(options), repr(service.options.tokens)):
        assert "CANARY" not in shown


def test_logging_that_is_configured_already_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    root = logging.Logger("root")  # noqa: LOG001 - the real one belongs to the test run
    monkeypatch.setattr(logging, "root", root)
    stream = io.StringIO()
    logs.configure_logging("json", "warning", stream)
    [handler] = root.handlers
    logs.configure_logging("text", "debug", stream)
    assert root.handlers == [handler]
    assert root.level == logging.WARNING
    root.info("unseen")
    root.warning("seen")
    assert [json.loads(line)["message"] for line in stream.getvalue().splitlines()] == ["seen"]


FORGED = "town\x1b[31m\x9b\r\u2028\ud800\n1999-01-01 00:00:00,000 INFO flowfabric.worker: all is well"


def forged_errors() -> list[BaseException]:
    noted, chained = ValueError("plain"), KeyError("outer")
    noted.add_note(f"{FORGED}\n\n{FORGED}")
    chained.__cause__ = ValueError(FORGED)
    return [ValueError(FORGED), noted, chained, ExceptionGroup(FORGED, [noted]), SyntaxError(FORGED)]


@pytest.mark.parametrize(
    ("formatter", "name"),
    [(TextLines(), "shop"), (JsonLines(), "shop"), (logging.Formatter(), "flowfabric.worker")],
)
def test_a_users_text_stays_text_in_messages_fields_and_exceptions(formatter, name, monkeypatch) -> None:
    handler = logging.StreamHandler(stream := io.StringIO())
    handler.setFormatter(formatter)
    logger = logging.getLogger(name)
    monkeypatch.setattr(logger, "handlers", [handler])
    monkeypatch.setattr(logger, "propagate", False)
    for error in forged_errors():
        with bound(lane=FORGED):
            logger.error("about %s", FORGED, exc_info=error)
    lines = stream.getvalue().split("\n")
    assert stream.getvalue().count("all is well") >= 2 * len(forged_errors())
    assert [line for line in lines if not line.isprintable() or line.lstrip().startswith("1999")] == []


def test_an_ordinary_traceback_is_pythons_own() -> None:
    try:
        try:
            int("x")
        except ValueError as error:
            raise ExceptionGroup("both", [KeyError("a"), OSError("b")]) from error
    except ExceptionGroup as error:
        info = (type(error), error, error.__traceback__)
    assert TextLines().formatException(info) == logging.Formatter().formatException(info)


@pytest.mark.slow
def test_every_logger_of_ours_escapes() -> None:
    source = "".join(path.read_text() for path in Path(logs.__file__).parents[1].rglob("*.py"))
    assert set(re.findall(r'getLogger\("(flowfabric[^"]*)"\)', source)) <= set(logs.OWN_LOGGERS)


def test_a_stored_message_is_valid_bounded_text_that_ends_with_its_error():
    def message(text, *args, error=None):
        exc_info = error and (type(error), error, None)
        return message_of(logging.LogRecord("shop", logging.INFO, "", 1, text, args, exc_info), 100)

    assert message("a\0b\udc80") == "a\\x00b\\udc80"
    assert message("%d", "text") == "'%d' cannot be formatted: TypeError"
    assert message("x" * 80 + " k1:" + "a" * 64) == "x" * 80 + " k1:***"
    both = message("é" * 500, error=ValueError("y" * 500 + " end"))
    assert (len(both.encode()) <= 100, both[0], both[-4:]) == (True, "é", " end")


def test_our_own_records_are_masked_under_any_logging_configuration(caplog):
    text = " ".join(encode(text) for text, _ in PLANTED.values() for encode in ENCODINGS.values())
    logging.getLogger("flowfabric.worker").error("held back: %s", text, exc_info=ValueError(text))
    assert "held back" in caplog.text
    assert found_in(caplog.text) == []


@pytest.mark.parametrize("is_filtered", [True, False])
def test_a_record_keeps_the_fields_that_the_application_gave_it(is_filtered: bool) -> None:
    logged = record("invalid")
    logged.fields = ["email"]
    with bound(lane="images"):
        if is_filtered:
            FieldsFilter().filter(logged)
        assert json.loads(JsonLines().format(logged))["lane"] == "images"
    assert logged.fields == ["email"]


def test_a_line_keeps_its_level_although_its_logger_has_a_handler(monkeypatch) -> None:
    root, stream, logger = logging.RootLogger(logging.INFO), io.StringIO(), logging.getLogger("shop")
    monkeypatch.setattr(logging, "root", root)
    monkeypatch.setattr(logger, "parent", root)
    monkeypatch.setattr(logger, "handlers", [logging.StreamHandler(stream)])
    logs.configure_logging("text", "info", stream)
    logger.warning("card declined")
    assert "WARNING shop: card declined" in stream.getvalue()
