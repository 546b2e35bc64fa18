"""The token counts in the responses of model providers. Every billed token counts once."""

from collections.abc import Iterable
from typing import Any, Final

from flowfabric.integrations.http_steps.framing import Document, as_object, objects_in

BEDROCK_METRICS: Final = "amazon-bedrock-invocationMetrics"

_COUNT_MAX: Final = 2**53
_TOTALS: Final = ("total_tokens", "totalTokenCount", "totalTokens")
_ANTHROPIC: Final = (
    "input_tokens",
    "output_tokens",
    "cache_creation_input_tokens",
    "cache_read_input_tokens",
)
_BEDROCK: Final = ("inputTokens", "outputTokens", "cacheReadInputTokens", "cacheWriteInputTokens")
_PARTS: Final = (
    ("prompt_tokens", "completion_tokens"),
    _ANTHROPIC,
    _BEDROCK,
    (
        "promptTokenCount",
        "candidatesTokenCount",
        "responseTokenCount",
        "thoughtsTokenCount",
        "toolUsePromptTokenCount",
    ),
    ("total_input_tokens", "total_output_tokens", "total_thought_tokens", "total_tool_use_tokens"),
)
"""The fields that add up to a total, for a usage object that has none."""
_OLLAMA: Final = ("prompt_eval_count", "eval_count")
_LLAMA_CPP: Final = ("tokens_evaluated", "tokens_predicted")
_LLAMA_CPP_TIMINGS: Final = ("cache_n", "prompt_n", "predicted_n")
_BEDROCK_INVOCATION: Final = (
    "inputTokenCount",
    "outputTokenCount",
    "cacheReadInputTokenCount",
    "cacheWriteInputTokenCount",
)
_WRAPPERS: Final = ("message", "response", "interaction", "x_groq")


def count_tokens(documents: Iterable[Document]) -> int | None:
    """Return the tokens that a response, or the events of one stream, report; None if they report none."""
    usage: Document = {}
    native: int | None = None
    tools = 0
    for document in documents:
        # Counts in a stream are cumulative, so a later count replaces an earlier one.
        for holder in (document, *(as_object(document[name]) for name in _WRAPPERS if name in document)):
            if reported := as_object(holder.get("usage") or holder.get("usageMetadata")):
                usage |= {name: value for name, value in reported.items() if value is not None}
            tools = _tool_tokens(holder) or tools
        if (count := _native_tokens(document)) is not None:
            native = count
    total = _usage_tokens(usage)
    if total is None:
        total = native
    return (tools or None) if total is None else total + tools


def _usage_tokens(usage: Document) -> int | None:
    counts = [count for names in (*zip(_TOTALS), *_PARTS) if (count := _sum(usage, names)) is not None]
    iterations = objects_in(usage.get("iterations"))
    if not counts and not iterations:
        return None
    # Bedrock documents its total without the cached tokens, but usually includes them.
    total = max(next(filter(None, counts), 0), _sum(usage, _BEDROCK) or 0)

    # Anthropic's top-level fields cover at most the answer's own iterations, never a compaction or advisor.
    own = others = 0
    for iteration in iterations:
        if iteration.get("type") in ("message", "fallback_message"):
            own += _sum(iteration, _ANTHROPIC) or 0
        else:
            others += _sum(iteration, _ANTHROPIC) or 0
    return max(total, own) + others


def _tool_tokens(answer: Document) -> int:
    """Return the tokens of OpenAI's image tools, which are billed in addition to ``usage``."""
    usages = [holder.get("svg_usage") for holder in (answer, *objects_in(answer.get("output")))]
    usages.append(as_object(answer.get("tool_usage")).get("image_gen"))
    return sum(_usage_tokens(as_object(usage)) or 0 for usage in usages if usage)


def _native_tokens(document: Document) -> int | None:
    """Return the tokens that a server reports outside a usage object."""
    if BEDROCK_METRICS in document:
        return _sum(document[BEDROCK_METRICS], _BEDROCK_INVOCATION)
    if "choices" in document:
        return _sum(document.get("timings"), _LLAMA_CPP_TIMINGS)
    return _sum(document, _LLAMA_CPP if "tokens_predicted" in document else _OLLAMA)


def _sum(holder: Any, names: tuple[str, ...]) -> int | None:
    values = map(as_object(holder).get, names)
    counts = [value for value in values if type(value) is int and 0 <= value < _COUNT_MAX]
    return sum(counts) if counts else None
