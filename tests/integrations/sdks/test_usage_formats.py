"""Usage and last events, checked against the SDKs' own types.

If an SDK gains a usage field, a status or an event, a test here fails until it is classified below.
"""

import re
import typing

import anthropic
import botocore.eventstream
import botocore.session
import groq
import httpx
import httpx2
import ollama
import openai
import pydantic
import pytest
from anthropic.types import beta as anthropic_beta
from google import genai
from google.genai import interactions
from groq.types.chat import chat_completion_chunk as groq_chunk
from openai.types import audio, responses
from openai.types import beta as openai_beta
from openai.types.beta import threads

from flowfabric.integrations.http_steps import framing
from flowfabric.integrations.http_steps.formats import Ending, read_answer
from tests.integrations.sdks.bodies import (
    AWS,
    GEMINI,
    JSON,
    MESSAGE,
    MESSAGES,
    RESPONSES,
    SSE,
    STREAMS,
    candidate,
    encode,
    read,
    run,
)

pytestmark = pytest.mark.exhaustive  # importing the SDKs takes seconds


class Fields(typing.NamedTuple):
    """The fields of a usage type, by name on the wire. ``total`` is the sum of the ``added`` ones."""

    added: str
    total: str = ""
    included: str = ""
    """Breakdowns of tokens that another field has too."""
    other: str = ""
    """Anything but tokens."""
    separate: str = ""
    """Tokens with a test of their own."""


COMPLETION = Fields(
    "prompt_tokens completion_tokens",
    "total_tokens",
    included="prompt_tokens_details completion_tokens_details",
    other="completion_time prompt_time queue_time total_time",
)
RESPONSE = Fields(
    "input_tokens output_tokens",
    "total_tokens",
    included="input_tokens_details input_token_details output_tokens_details reasoning_tokens cached_tokens "
    "cached_tokens_details",
    other="type model",
)
ANTHROPIC = Fields(
    "input_tokens output_tokens cache_creation_input_tokens cache_read_input_tokens",
    included="cache_creation output_tokens_details",
    other="inference_geo server_tool_use service_tier speed fallback_credit model type",
    separate="iterations",
)
GEMINI_FIELDS = Fields(
    "promptTokenCount candidatesTokenCount responseTokenCount thoughtsTokenCount toolUsePromptTokenCount",
    "totalTokenCount",
    included="cachedContentTokenCount cacheTokensDetails candidatesTokensDetails promptTokensDetails "
    "responseTokensDetails toolUsePromptTokensDetails",
    other="trafficType serviceTier",
)
INTERACTION = Fields(
    "total_input_tokens total_output_tokens total_thought_tokens total_tool_use_tokens",
    "total_tokens",
    included="total_cached_tokens initial_input_tokens cached_tokens_by_modality input_tokens_by_modality "
    "output_tokens_by_modality tool_use_tokens_by_modality",
    other="grounding_tool_count total_audio_seconds total_audio_video_seconds total_standby_seconds",
)
BEDROCK = Fields(
    "inputTokens outputTokens cacheReadInputTokens cacheWriteInputTokens", "totalTokens", "cacheDetails"
)
OLLAMA = Fields(
    "prompt_eval_count eval_count",
    other="model created_at done done_reason total_duration load_duration prompt_eval_duration eval_duration "
    "message logprobs response thinking context embeddings image completed total",
)
RUNTIME = botocore.session.get_session().get_service_model("bedrock-runtime")
ANSWERS = {
    openai.types.chat.ChatCompletion: COMPLETION,
    openai.types.chat.ChatCompletionChunk: COMPLETION,
    openai.types.Completion: COMPLETION,
    openai.types.CreateEmbeddingResponse: COMPLETION,
    threads.Run: COMPLETION,
    responses.Response: RESPONSE,
    responses.CompactedResponse: RESPONSE,
    openai.types.Batch: RESPONSE,
    openai.types.ImagesResponse: RESPONSE,
    openai.types.ImageGenCompletedEvent: RESPONSE,
    openai.types.ImageEditCompletedEvent: RESPONSE,
    audio.Transcription: RESPONSE,
    audio.TranscriptionTextDoneEvent: RESPONSE,
    anthropic.types.Message: ANTHROPIC,
    anthropic.types.RawMessageDeltaEvent: ANTHROPIC,
    anthropic_beta.BetaMessage: ANTHROPIC,
    anthropic_beta.BetaRawMessageDeltaEvent: ANTHROPIC,
    genai.types.GenerateContentResponse: GEMINI_FIELDS,
    genai.types.EmbedContentResponse: GEMINI_FIELDS,
    interactions.Interaction: INTERACTION,
    groq.types.chat.ChatCompletion: COMPLETION,
    groq_chunk.XGroq: COMPLETION,
}


def leaves(annotation):
    """Return the classes and the literal values in an annotation."""
    arguments = typing.get_args(annotation)
    if typing.get_origin(annotation) is typing.Annotated:
        arguments = arguments[:1]
    if hasattr(annotation, "__value__"):
        arguments = [annotation.__value__]
    return [leaf for argument in arguments for leaf in leaves(argument)] if arguments else [annotation]


def models(annotation):
    return [
        one for one in leaves(annotation) if isinstance(one, type) and issubclass(one, pydantic.BaseModel)
    ]


def fields(model):
    model.model_rebuild()
    return {field.alias or name: field.annotation for name, field in model.model_fields.items()}


def literals(annotation, name):
    found = (leaf for model in models(annotation) for leaf in leaves(fields(model)[name]))
    return {leaf for leaf in found if isinstance(leaf, str)}


def check_fields(names, classes, count):
    """Give each field a count of its own, so that the sum shows which ones have been added."""
    assert set(names) - set(" ".join(classes).split()) == set(), "classify these fields"
    usage = {name: 2**index for index, name in enumerate(names) if name != classes.total}
    expected = sum(usage.get(name, 0) for name in classes.added.split())
    assert count(usage) == expected > 0
    if classes.total in names:
        assert count(usage | {classes.total: expected}) == count({classes.total: expected}) == expected


@pytest.mark.parametrize(
    "answer", ANSWERS, ids=lambda model: f"{model.__module__.split('.')[0]} {model.__name__}"
)
def test_every_usage_field_of_an_sdk_is_classified(answer):
    members = {name: annotation for name, annotation in fields(answer).items() if "usage" in name.lower()}
    members.pop("usage_breakdown", None)  # Groq's division of `usage` by model
    for name in ("svg_usage", "tool_usage"):
        members.pop(name, None)  # they have a test of their own
    ((member, annotation),) = members.items()
    (usage,) = [model for model in models(annotation) if "seconds" not in fields(model)]
    check_fields(
        list(fields(usage)), ANSWERS[answer], lambda counts: read("/", JSON, {member: counts}).tokens
    )


@pytest.mark.parametrize("answer", [ollama.ChatResponse, ollama.GenerateResponse, ollama.EmbedResponse])
def test_every_field_of_ollama_is_classified(answer):
    check_fields(list(fields(answer)), OLLAMA, lambda counts: read("/api/chat", JSON, counts).tokens)


def test_every_usage_field_of_bedrock_is_classified():
    names = list(RUNTIME.shape_for("ConverseResponse").members["usage"].members)
    check_fields(names, BEDROCK, lambda counts: read("/model/m/converse", JSON, {"usage": counts}).tokens)


@pytest.mark.parametrize("iteration", models(fields(anthropic_beta.BetaUsage)["iterations"]))
def test_every_iteration_of_anthropic_counts_once(iteration):
    (kind,) = literals(iteration, "type")
    is_in_top_level = {
        "message": True,
        "fallback_message": True,
        "compaction": False,
        "advisor_message": False,
    }

    def count(counts):
        first = {"type": "message", "output_tokens": 7}
        added = ANTHROPIC.added.split() if is_in_top_level[kind] else []
        top = {name: counts[name] for name in added} | {
            "output_tokens": 7 + (counts["output_tokens"] if added else 0)
        }
        usage = {"usage": top | {"iterations": [first, counts | {"type": kind}]}}
        streamed = read(MESSAGES, SSE, [{"type": "message_start"}, MESSAGE[1] | usage, MESSAGE[2]])
        assert streamed.tokens == read(MESSAGES, JSON, usage).tokens
        return streamed.tokens - 7

    check_fields(list(fields(iteration)), ANTHROPIC, count)


@pytest.mark.parametrize(
    ("holder", "member", "place"),
    [
        (openai.types.ImagesResponse, "svg_usage", lambda usage: usage),
        (responses.response_output_item.ImageGenerationCall, "svg_usage", lambda usage: {"output": [usage]}),
        (responses.response.ToolUsage, "image_gen", lambda usage: {"tool_usage": usage}),
    ],
)
def test_the_tokens_of_image_tools_are_added(holder, member, place):
    def count(counts):
        return read(RESPONSES, JSON, {"usage": {"total_tokens": 7}} | place({member: counts})).tokens - 7

    (usage,) = models(fields(holder)[member])
    check_fields(list(fields(usage)), RESPONSE, count)


def test_only_image_tools_report_tokens():
    assert set(fields(responses.response.ToolUsage)) == {"image_gen", "web_search"}
    items = models(responses.ResponseOutputItem)
    assert {name for item in items for name in fields(item) if "usage" in name} == {"svg_usage"}


def endings(kinds, ending_after):
    """Group the kinds of events by the ending of a stream that stops after them."""
    return {
        ending: {kind for kind in kinds if ending_after(kind) is ending}
        for ending in (Ending.COMPLETE, Ending.ERROR, Ending.CUT)
    }


@pytest.mark.parametrize(
    ("stream", "events", "last", "errors", "others"),
    [
        (
            "responses",
            responses.ResponseStreamEvent,
            "response.completed response.incomplete",
            "error response.failed",
            r"response\.(created|queued|in_progress|\w+\.[\w.]+)",
        ),
        (
            "messages",
            anthropic.types.RawMessageStreamEvent | anthropic_beta.BetaRawMessageStreamEvent,
            "message_stop",
            "",
            r"message_(start|delta)|content_block_\w+",
        ),
        (
            "image",
            openai.types.ImageGenStreamEvent
            | openai.types.ImageEditStreamEvent
            | audio.TranscriptionStreamEvent,
            "image_generation.completed image_edit.completed transcript.text.done",
            "",
            r"\w+\.partial_image|transcript\.text\.(delta|segment)",
        ),
        (
            "interaction",
            interactions.InteractionSSEEvent,
            "interaction.completed",
            "error",
            r"interaction\.(created|status_update)|step\.\w+|UNKNOWN",
        ),
    ],
    ids=["responses", "messages", "media", "interaction"],
)
def test_every_event_of_an_sdk_is_classified(stream, events, last, errors, others):
    path, _, (first, *_) = STREAMS[stream]
    member = "event_type" if stream == "interaction" else "type"
    found = endings(literals(events, member), lambda kind: read(path, SSE, [first, {member: kind}]).ending)
    assert (found[Ending.COMPLETE], found[Ending.ERROR]) == (set(last.split()), set(errors.split()))
    assert [kind for kind in found[Ending.CUT] if not re.fullmatch(others, kind)] == []


def test_every_event_of_a_run_is_classified():
    kinds = literals(openai_beta.AssistantStreamEvent, "event")
    found = endings(kinds, lambda kind: read("/v1/threads/t/runs", SSE, [run("queued"), (kind, {})]).ending)
    others = r"thread\.(created|message\..+|run\.(step\..+|created|queued|in_progress|cancelling))"
    assert found[Ending.ERROR] == {"error", "thread.run.failed"}
    assert found[Ending.CUT] == {kind for kind in kinds if re.fullmatch(others, kind)}


def test_every_event_of_bedrock_is_classified():
    path, _, events = STREAMS["converse"]
    members = RUNTIME.shape_for("ConverseStreamOutput").members
    errors = {name for name, shape in members.items() if shape.metadata.get("exception")}
    found = endings(members, lambda kind: read(path, AWS, [*events[:2], (kind, {})]).ending)
    assert (found[Ending.COMPLETE], found[Ending.ERROR]) == ({"metadata"}, errors)
    others = {"messageStart", "messageStop", "contentBlockStart", "contentBlockDelta", "contentBlockStop"}
    assert set(members) - errors - {"metadata"} == others


def test_an_aws_event_stream_is_divided_as_botocore_does():
    buffer, body = botocore.eventstream.EventStreamBuffer(), encode(AWS, STREAMS["converse"][2])
    buffer.add_data(body)
    expected = [(message.payload, message.headers[":event-type"], True) for message in buffer]
    assert list(framing.aws_events(body)) == expected != []


def test_every_finish_reason_of_gemini_ends_a_stream():
    reasons = {reason.value for reason in genai.types.FinishReason}
    found = endings(reasons, lambda reason: read(GEMINI, SSE, [candidate(1, finishReason=reason)]).ending)
    assert found[Ending.COMPLETE] == reasons - {"FINISH_REASON_UNSPECIFIED"}


@pytest.mark.parametrize(
    ("answer", "kind", "also_finished"),
    [
        (responses.Response, "response", ""),
        (openai.types.Batch, "batch", ""),
        (threads.Run, "thread.run", ""),
        (
            interactions.Interaction,
            "interaction",
            "requires_action requires_continuation budget_exceeded idle",
        ),
    ],
)
def test_every_status_of_a_stored_answer_is_classified(answer, kind, also_finished):
    finished = {"completed", "incomplete", "failed", "cancelled", "expired", *also_finished.split()}
    statuses = literals(answer, "status")
    documents = [{"id": "r", "object": kind, "status": status} for status in statuses]
    pending = {one["status"] for one in documents if read("/v1/batches/r", JSON, one, "GET").is_pending}
    assert pending == statuses - finished != set()


def ask_openai(transport):
    client = openai.OpenAI(api_key="example", http_client=httpx.Client(transport=transport(httpx)))
    return any(event.type == "response.completed" for event in client.responses.create(stream=True))


def ask_anthropic(transport):
    client = anthropic.Anthropic(api_key="example", http_client=httpx2.Client(transport=transport(httpx2)))
    with client.messages.stream(model="m", messages=[], max_tokens=9) as stream:
        return stream.get_final_message().usage.output_tokens == 20


def ask_gemini(transport):
    options = {"httpx_client": httpx.Client(transport=transport(httpx))}
    with genai.Client(api_key="example", http_options=options) as client:
        *_, last = client.models.generate_content_stream(model="m", contents="a")
    return last.candidates[0].finish_reason is not None


@pytest.mark.parametrize("missing_bytes", [0, 1, 2])
@pytest.mark.parametrize(
    ("stream", "ask"), [("responses", ask_openai), ("messages", ask_anthropic), ("gemini", ask_gemini)]
)
def test_a_stream_without_its_last_blank_line_is_complete_if_the_sdk_has_the_answer(
    stream, ask, missing_bytes
):
    path, _, events = STREAMS[stream]
    if stream == "messages":
        start = MESSAGE[0] | {"message": MESSAGE[0]["message"] | {"content": []}}
        events = [(event["type"], event) for event in (start, MESSAGE[1] | {"delta": {}}, MESSAGE[2])]
    body = encode(SSE, events)[: -missing_bytes or None]
    body = body.replace(b"event: message\n", b"")

    def transport(library):
        return library.MockTransport(
            lambda _: library.Response(200, headers={"content-type": SSE}, content=body)
        )

    answer = read_answer("POST", path, SSE, body)
    assert (answer.ending, answer.tokens) == (Ending.COMPLETE if ask(transport) else Ending.CUT, 30)
