"""The stream formats of model providers: the markers that identify each one, and its last event.

A member such as ``type``, ``done`` or ``choices`` alone identifies nothing, because other feeds have it too.
"""

import enum
from collections.abc import Callable
from typing import Final, NamedTuple

from flowfabric.integrations.http_steps.framing import Document, Event, as_object, objects_in
from flowfabric.integrations.http_steps.token_counts import BEDROCK_METRICS

DONE: Final = b"[DONE]"
OLLAMA_PATHS: Final = ("/api/chat", "/api/generate")

Events = list[tuple[Event, Document]]


class Ending(enum.Enum):
    """How a body ends."""

    UNKNOWN = enum.auto()
    """The body does not show whether more follows, so it is complete if the transfer ends normally."""
    COMPLETE = enum.auto()
    """The body has its last event, so it is complete even if the connection breaks or is closed after it."""
    CUT = enum.auto()
    """A stream of a known format lacks its last event, or a provider's JSON answer lacks its end."""
    ERROR = enum.auto()
    """A model provider sent an error with a successful status."""


class Format(NamedTuple):
    """A stream format. ``matches`` takes an event's name, its document and the path, if it is a POST."""

    matches: Callable[[str, Document, str], bool]
    ending: Callable[[Events], Ending]


def is_error(name: str, document: Document) -> bool:
    """Return whether an event of a known format reports that the answer has failed."""
    return bool(
        name in ("error", "thread.run.failed")
        or type_of(document) in ("error", "response.failed")
        or document.get("error")
        or as_object(document.get("x_groq")).get("error")
        or has_failed_choice(document)
    )


def has_failed_choice(document: Document) -> bool:
    """Return whether a completion has an error inside its choices, as OpenRouter sends it."""
    choices = objects_in(document.get("choices"))
    return any(choice.get("error") or choice.get("finish_reason") == "error" for choice in choices)


def has_final_usage(event: Event, document: Document) -> bool:
    """Return whether the usage in an event, if it has any, covers the whole answer."""
    if "choices" in document:
        return all(choice.get("finish_reason") for choice in objects_in(document["choices"]))
    kind = type_of(document) or event.name
    return kind in ("message_delta", "response.failed", "thread.run.failed", *_RESPONSE_ENDS, *_MEDIA_ENDS)


def type_of(document: Document) -> str:
    """Return the type that an event gives itself, or an empty string."""
    kind = document.get("type") or document.get("event_type")
    return kind if isinstance(kind, str) else ""


def is_completion(document: Document, path: str) -> bool:
    """Return whether a document is a chat completion, a legacy completion or a chunk of either."""
    if not isinstance(document.get("choices"), list):
        return False
    return (
        path.endswith("/completions")
        or document.get("object") in ("chat.completion", "chat.completion.chunk", "text_completion")
        or any(
            "finish_reason" in choice
            or not {"content", "role"}.isdisjoint(as_object(choice.get("delta") or choice.get("message")))
            for choice in objects_in(document["choices"])
        )
    )


def is_gemini(document: Document, path: str) -> bool:
    """Return whether a document is an answer of Gemini or a chunk of one."""
    return (
        path.endswith((":generateContent", ":streamGenerateContent"))
        or "promptFeedback" in document
        or any(
            "finishReason" in candidate or "parts" in as_object(candidate.get("content"))
            for candidate in objects_in(document.get("candidates"))
        )
    )


def is_ollama(document: Document, path: str) -> bool:
    """Return whether a document is an answer of Ollama's own API or a chunk of one."""
    return (
        isinstance(document.get("done"), bool)
        and ("role" in as_object(document.get("message")) or isinstance(document.get("response"), str))
        and ({"model", "created_at"} <= document.keys() or path.endswith(OLLAMA_PATHS))
    )


def _is_message(_name: str, document: Document, path: str) -> bool:
    kind, message = type_of(document), as_object(document.get("message"))
    if kind == "message_start" and "input_tokens" in as_object(message.get("usage")):
        return True
    return path.endswith("/v1/messages") and kind in ("message_start", "content_block_delta")


def _is_response(_name: str, document: Document, path: str) -> bool:
    kind, response = type_of(document), as_object(document.get("response"))
    return kind.startswith("response.") and (
        response.get("object") == "response"
        or path.endswith("/v1/responses")
        or (path.endswith("/responses") and kind.startswith("response.output_"))
        or (not path and {"sequence_number", "output_index"} <= document.keys())  # resumed with GET
    )


def _is_interaction(_name: str, document: Document, path: str) -> bool:
    interaction = as_object(document.get("interaction"))
    return type_of(document).startswith("interaction.") and (
        interaction.get("object") == "interaction"
        or "total_tokens" in as_object(interaction.get("usage"))
        or (path.endswith("/interactions") and ("/v1beta" in path or "model" in interaction))
    )


def _completion_ending(events: Events) -> Ending:
    if any(event.data.startswith(DONE) for event, _ in events):
        return Ending.COMPLETE
    has_usage = bool(events[-1][1].get("usage"))
    if _all_finished(events, "choices", "finish_reason"):
        # Some servers send no `[DONE]`, but a chunk with the usage may still follow.
        return Ending.COMPLETE if has_usage else Ending.UNKNOWN
    return Ending.UNKNOWN if has_usage and not events[-1][1].get("choices") else Ending.CUT


def _gemini_ending(events: Events) -> Ending:
    is_blocked = any(as_object(document.get("promptFeedback")).get("blockReason") for _, document in events)
    return _complete_if(is_blocked or _all_finished(events, "candidates", "finishReason"))


def _converse_ending(events: Events) -> Ending:
    names = {event.name for event, _ in events}
    if "messageStop" not in names:
        return Ending.CUT
    return Ending.COMPLETE if "metadata" in names else Ending.UNKNOWN


def _all_finished(events: Events, alternatives: str, reason: str) -> bool:
    """Return whether each of the alternative answers in a stream has given its reason for finishing."""
    begun, finished = set(), set()
    for _, document in events:
        for alternative in objects_in(document.get(alternatives)):
            begun.add(index := str(alternative.get("index", 0)))
            if alternative.get(reason) not in (None, "", "FINISH_REASON_UNSPECIFIED"):
                finished.add(index)
    return bool(begun) and begun == finished


def _ends_with(is_last: Callable[[Event, Document], object]) -> Callable[[Events], Ending]:
    return lambda events: _complete_if(any(is_last(*event) for event in reversed(events)))


def _complete_if(condition: object) -> Ending:
    return Ending.COMPLETE if condition else Ending.CUT


_RESPONSE_ENDS: Final = ("response.completed", "response.incomplete", "response.cancelled", "response.done")
_MEDIA_PARTS: Final = (
    "image_generation.partial_image",
    "image_edit.partial_image",
    "speech.audio.delta",
    "transcript.text.delta",
    "transcript.text.segment",
)
_MEDIA_ENDS: Final = (
    "image_generation.completed",
    "image_edit.completed",
    "speech.audio.done",
    "transcript.text.done",
)
_RUN_ENDS: Final = tuple(
    f"thread.run.{status}"
    for status in ("completed", "incomplete", "requires_action", "cancelled", "expired")
)
_INTERACTION_ENDS: Final = ("interaction.completed", "interaction.complete")

# The SDKs of OpenAI and Anthropic drop an event that is not terminated. That loses nothing if it is
# `[DONE]` or `message_stop`, but the other last events carry the answer.
FORMATS: Final = {
    "OpenAI completions": Format(lambda _, document, path: is_completion(document, path), _completion_ending),
    "OpenAI responses": Format(
        _is_response,
        _ends_with(lambda event, document: event.is_terminated and type_of(document) in _RESPONSE_ENDS),
    ),
    "OpenAI images and audio": Format(
        lambda _, document, path: (
            type_of(document) in _MEDIA_PARTS + _MEDIA_ENDS and ("/images/" in path or "/audio/" in path)
        ),
        _ends_with(lambda event, document: event.is_terminated and type_of(document) in _MEDIA_ENDS),
    ),
    "OpenAI runs": Format(
        lambda name, document, _: (
            name.startswith("thread.run.") and document.get("object") in ("thread.run", "thread.run.step")
        ),
        _ends_with(lambda event, _: event.is_terminated and event.name in _RUN_ENDS),
    ),
    "Anthropic messages": Format(
        _is_message, _ends_with(lambda _, document: type_of(document) == "message_stop")
    ),
    "Gemini": Format(lambda _, document, path: is_gemini(document, path), _gemini_ending),
    "Gemini interactions": Format(
        _is_interaction,
        _ends_with(lambda event, document: event.data == DONE or type_of(document) in _INTERACTION_ENDS),
    ),
    "Bedrock Converse": Format(lambda _, __, path: path.endswith("/converse-stream"), _converse_ending),
    "Bedrock InvokeModel": Format(
        lambda _, __, path: path.endswith("/invoke-with-response-stream"),
        _ends_with(lambda _, document: BEDROCK_METRICS in document),
    ),
    "Ollama": Format(
        lambda _, document, path: is_ollama(document, path),
        _ends_with(lambda _, document: document.get("done")),
    ),
    "llama.cpp": Format(
        lambda _, document, __: {"stop", "tokens_predicted"} <= document.keys(),
        _ends_with(lambda _, document: document.get("stop")),
    ),
}
"""The first format that matches one of a stream's first events applies."""
