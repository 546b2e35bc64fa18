"""Endings, errors and stored answers in the providers' formats, and bodies that only resemble them."""

import random

import pytest

from flowfabric.integrations.http_steps import formats, framing
from flowfabric.integrations.http_steps.formats import Answer, Ending, read_answer
from tests.integrations.sdks.bodies import (
    AWS,
    CHAT,
    COMPLETED,
    CREATED,
    ERROR,
    GEMINI,
    JSON,
    LINES,
    MESSAGE,
    MESSAGES,
    RESPONSES,
    SSE,
    STREAMS,
    USAGE,
    candidate,
    chunk,
    encode,
    read,
    response,
    run,
)

every_stream = pytest.mark.parametrize(("path", "content_type", "events"), STREAMS.values(), ids=STREAMS)


@every_stream
def test_a_stream_with_its_last_event_is_complete(path, content_type, events):
    answer = read(path, content_type, events)
    assert (answer.ending, answer.tokens, answer.partial_tokens) == (Ending.COMPLETE, 30, 0)
    assert (answer.is_paid, answer.is_pending) == (True, False)


@every_stream
def test_a_stream_is_cut_anywhere_between_its_first_two_events(path, content_type, events):
    body, first = encode(content_type, events), len(encode(content_type, events[:1]))
    for end in (first, first + 1, first + 9, first + 20):
        answer = read_answer("POST", path, content_type, body[:end])
        assert (answer.ending, answer.tokens, answer.is_paid) == (Ending.CUT, None, True)


@every_stream
def test_a_stream_with_an_error_event_is_an_error(path, content_type, events):
    error = ("throttlingException", {"message": "slow down"}) if content_type == AWS else ERROR
    assert read(path, content_type, [events[0], error]).ending is Ending.ERROR


@every_stream
def test_no_damage_to_a_body_raises(path, content_type, events):
    chance, body = random.Random(1), encode(content_type, events)
    for _ in range(100):
        start = chance.randrange(len(body))
        damaged = body[:start] + chance.choice([b"", b"\xff", b"\n", b"[", b'"']) + body[start + 3 :]
        assert isinstance(read_answer("POST", path, content_type, damaged), Answer)


@pytest.mark.parametrize("value", [None, -1, True, "a", [], [[]], [{"a": []}], {"a": {}}, 10**30], ids=str)
def test_a_member_of_the_wrong_type_neither_raises_nor_counts(value):
    members = "id object type event_type status usage choices candidates message response interaction error"
    for name in (*members.split(), "output", "x_groq", "timings", "promptFeedback", "tool_usage", "done"):
        assert read(CHAT, JSON, response("completed") | {name: value}).tokens is None
        assert read(CHAT, SSE, [chunk(index=value), chunk(value) | {name: value}]).tokens is None
    assert read(CHAT, JSON, {"usage": {"total_tokens": value, "iterations": value}}).tokens in (None, 0)


@pytest.mark.parametrize(
    ("path", "events", "ending", "tokens", "partial_tokens"),
    [
        (CHAT, [], Ending.CUT, None, 0),
        (MESSAGES, [{"type": "ping"}], Ending.CUT, None, 0),
        (CHAT, [chunk(), "[DONE]"], Ending.COMPLETE, None, 0),
        (CHAT, [chunk("stop")], Ending.UNKNOWN, None, 0),
        (CHAT, [chunk("stop"), {"choices": [], **USAGE}], Ending.COMPLETE, 30, 0),
        (CHAT, [chunk(index=1), chunk("stop")], Ending.CUT, None, 0),
        (CHAT, [chunk(**USAGE)], Ending.CUT, None, 30),
        (CHAT, [ERROR], Ending.ERROR, None, 0),
        (CHAT, [chunk(), chunk("error", **USAGE), "[DONE]"], Ending.ERROR, 30, 30),
        (CHAT, [chunk(x_groq={"error": "over_capacity"}), "[DONE]"], Ending.ERROR, None, 0),
        (CHAT, [chunk(error=None), "[DONE]"], Ending.COMPLETE, None, 0),
        (MESSAGES, MESSAGE[:1], Ending.CUT, None, 11),
        (MESSAGES, MESSAGE[:2], Ending.CUT, 30, 30),
        (MESSAGES, [{"type": "error", "error": {"type": "overloaded_error"}}], Ending.ERROR, None, 0),
        (RESPONSES, [CREATED, "[DONE]"], Ending.CUT, None, 0),
        (RESPONSES, [CREATED, COMPLETED, "[DONE]"], Ending.COMPLETE, 30, 0),
        (
            RESPONSES,
            [{"type": "response.failed", "response": response("failed", **USAGE)}],
            Ending.ERROR,
            30,
            30,
        ),
        (GEMINI, [candidate(11)], Ending.CUT, None, 11),
        (
            GEMINI,
            [{"promptFeedback": {"blockReason": "SAFETY"}, "usageMetadata": {"promptTokenCount": 4}}],
            Ending.COMPLETE,
            4,
            0,
        ),
        ("/gateway", [{"text": "a"}] * 40 + [USAGE], Ending.UNKNOWN, 30, 0),
        ("/gateway", [{"text": "a"}] * 40 + [USAGE, "[DONE]"], Ending.COMPLETE, 30, 0),
    ],
)
def test_the_ending_and_the_known_tokens_of_a_stream(path, events, ending, tokens, partial_tokens):
    answer = read(path, SSE, events)
    assert (answer.ending, answer.tokens, answer.partial_tokens) == (ending, tokens, partial_tokens)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"], ids=repr)
@pytest.mark.parametrize("content_type", [SSE, "text/plain"])
def test_server_sent_events_follow_the_standard(newline, content_type):
    lines = [
        '\ufeffdata:{"choices": [],',
        ": comment",
        "id: 1",
        'data: "usage": {"total_tokens": 30}}',
        "",
        "",
    ]
    lines += [": keep-alive", "", "database: 1", "data: [DONE]", "", ""]
    answer = read_answer("POST", CHAT, content_type, newline.join(lines).encode())
    assert (answer.ending, answer.tokens) == (Ending.COMPLETE, 30)


def test_json_that_only_the_standard_library_parses_is_read():
    document = chunk("stop", logprob=float("-inf"), text="\ud83d", **USAGE)
    assert (read(CHAT, JSON, document).tokens, read(CHAT, SSE, [document]).tokens) == (30, 30)


@pytest.mark.parametrize(
    ("path", "document"),
    [
        ("/api/v1/chat/completions", ERROR),
        ("/api/v1/chat/completions", {"choices": [{"message": {"content": ""}, **ERROR}]}),
        ("/api/v1/chat/completions", {"choices": [{"finish_reason": "error"}]}),
        ("/api/v1/embeddings", ERROR),
        (RESPONSES, response("failed", **ERROR)),
        (MESSAGES, {"type": "error", "error": {"type": "api_error"}}),
    ],
)
def test_a_providers_error_with_a_successful_status_is_an_error(path, document):
    body = b"\n   \n" + encode(JSON, document)  # OpenRouter sends white space while it waits
    assert read_answer("POST", path, JSON, body).ending is Ending.ERROR


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("path", ["/rpc", MESSAGES, "/forms/1/responses", "/api/chat", "/interactions"])
@pytest.mark.parametrize(
    ("content_type", "body"),
    [
        (JSON, {"error": None}),
        (JSON, {"ok": False, "error": "channel_not_found"}),
        (JSON, ERROR),
        (JSON, {"jsonrpc": "2.0", "id": "1", **ERROR}),
        (JSON, {"id": "1", "status": "failed", "choices": [{"error": "too long"}]}),
        (JSON, {"id": "1", "status": "queued", "done": False}),
        (JSON, {"object": "list", "data": [response("completed", **USAGE)]}),
        (JSON, [response("completed", **USAGE)]),
        (SSE, [{"jsonrpc": "2.0", **ERROR}]),
        (SSE, [{"type": "progress"}, ("error", {"type": "error", "error": "row 7 is invalid"})]),
        (SSE, [{"type": "response.created", "response": {"id": "1", "rating": 5}}]),
        (SSE, [{"event_type": "interaction.created", "interaction": {"id": "1"}}]),
        (SSE, [{"choices": [{"name": "tea", "delta": 2}]}, {"candidates": [{"content": "a"}]}]),
        (SSE, [{"type": "transcript.text.delta"}, {"stop": False}]),
        (LINES, [{"model": "T", "done": False, "message": "building"}, {"error": "no paint"}]),
        (LINES, [response("completed", **USAGE)] * 2),
    ],
)
def test_an_ordinary_api_is_not_taken_for_a_model(method, path, content_type, body):
    assert read(path, content_type, body, method) == Answer()


@pytest.mark.parametrize("document", [USAGE, {"message": USAGE}, {"response": USAGE}])
def test_usage_at_any_path_counts_only_after_a_post(document):
    tokens = [read("/usage", JSON, document, method).tokens for method in ("POST", "GET", "DELETE")]
    assert tokens == [30, None, None]


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", "/v1/messages/count_tokens"),
        ("POST", "/v1/responses/input_tokens"),
        ("POST", "/v1beta/models/m:countTokens"),
        ("POST", "/model/m/count-tokens"),
        ("POST", "/tokenize"),
        ("POST", "/v1/moderations"),
        ("GET", "/v1/models"),
        ("GET", "/api/tags"),
    ],
)
def test_a_free_call_has_no_tokens(method, path):
    assert read(path, JSON, {"input_tokens": 9, "totalTokens": 9}, method) == Answer(tokens=0)


def test_an_answer_without_usage_is_paid():
    assert read_answer("POST", "/v1/audio/speech", "audio/mpeg", b"\xff\xfb") == Answer(is_paid=True)
    assert read("/ask", JSON, chunk("stop")) == Answer(Ending.COMPLETE, is_paid=True)


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        (RESPONSES, "response"),
        ("/v1/batches", "batch"),
        ("/v1/threads/t/runs", "thread.run"),
        ("/v1beta/interactions", None),
    ],
)
def test_a_background_answer_has_one_id_and_its_usage_at_the_end(path, kind):
    stored = {"id": "r", "object": kind}
    pending, finished = (
        stored | {"status": "in_progress", **USAGE},
        stored | {"status": "failed", **USAGE, **ERROR},
    )
    waiting = Answer(Ending.COMPLETE, is_paid=True, answer_id="r", is_pending=True)
    assert read(path, JSON, pending) == read(f"{path}/r", JSON, pending, "GET") == waiting
    ended = Answer(Ending.COMPLETE, 30, is_paid=True, answer_id="r", is_background=True)
    assert read(f"{path}/r", JSON, finished, "GET") == read(f"{path}/r/cancel", JSON, finished) == ended


def test_a_stored_chat_completion_has_one_id():
    stored = chunk("stop", id="c", **USAGE)
    answers = [read(CHAT, JSON, stored), read(CHAT, SSE, [stored]), read(f"{CHAT}/c", JSON, stored, "GET")]
    assert set(answers) == {Answer(Ending.COMPLETE, 30, is_paid=True, answer_id="c")}


def test_a_background_stream_is_pending_until_a_resumed_stream_completes_it():
    created = CREATED | {"response": response("queued", background=True)}
    delta = {"type": "response.output_text.delta", "sequence_number": 5, "output_index": 0}
    cut = Answer(Ending.CUT, is_paid=True, answer_id="r", is_pending=True, is_background=True)
    assert read(RESPONSES, SSE, [created]) == read(f"{RESPONSES}/r", SSE, [delta], "GET") == cut
    resumed = read(f"{RESPONSES}/r", SSE, [delta, COMPLETED], "GET")
    assert resumed == Answer(Ending.COMPLETE, 30, is_paid=True, answer_id="r", is_background=True)


def test_the_steps_of_a_run_do_not_count_beside_the_run():
    step = {"id": "s", "object": "thread.run.step", **USAGE}
    answer = read("/v1/threads/t/runs", SSE, [("thread.run.step.completed", step), run("requires_action")])
    assert answer == Answer(Ending.COMPLETE, is_paid=True, answer_id="r", is_pending=True, is_background=True)
    assert read("/v1/threads/t/runs/r/steps/s", JSON, step, "GET").tokens == 0


def test_a_usage_report_does_not_count():
    report = {"id": "team", "usage": {"total_input_tokens": 900, "total_tokens": 1_000}}
    assert read("/usage/team", JSON, report, "GET") == Answer(stated_tokens=1_000)


def test_the_running_total_of_a_session_does_not_count():
    assert read("/v1/sessions/s", JSON, {"id": "s", "type": "session", **USAGE}).tokens is None


def test_a_batch_of_messages_reports_its_usage_in_its_results():
    batch = read(f"{MESSAGES}/batches", JSON, {"id": "b", "type": "message_batch"})
    results = [{"result": {"message": USAGE}}, {"result": ERROR}, {"result": {"message": USAGE}}]
    fetched = read(f"{MESSAGES}/batches/b/results", LINES, results, "GET")
    assert (batch.answer_id, batch.is_pending, fetched.answer_id, fetched.tokens) == ("b", True, "b", 60)


@pytest.mark.parametrize("content_type", [JSON, SSE, LINES])
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_large_download_is_not_parsed(monkeypatch, method, content_type):
    parsed, row = [], {"type": "row", "text": "a" * 1_000}
    for module, name in ((formats, "parse_object"), (framing, "object_or_none")):
        monkeypatch.setattr(module, name, lambda data: parsed.append(data) or {})
    body = {"rows": [row] * 500} if content_type == JSON else [row] * 500
    assert read("/export", content_type, body, method) == Answer()
    assert sum(map(len, parsed)) < 30_000


@pytest.mark.parametrize("size", [1, 100_000])
def test_an_error_beside_data_is_no_failure_at_any_size(size):
    body = {"error": "one input was skipped", "data": ["a" * size], **USAGE}
    assert read("/v1/embeddings", JSON, body).ending is Ending.COMPLETE


def test_the_usage_of_a_large_answer_counts():
    assert read("/gateway", JSON, {"data": [{"b64_json": "a" * 500_000}], **USAGE}).tokens == 30
