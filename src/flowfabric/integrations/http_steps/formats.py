"""Reading a successful response as a model's answer: whether it is complete, and what it has cost.

Only a provider's own paths and markers make a body an error or a truncated stream. A usage object counts in
the response to any POST request, as gateways send it, but in that to a GET request only as part of an answer.
"""

import itertools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.integrations.http_steps import framing, stream_formats
from flowfabric.integrations.http_steps.framing import Document, Event, as_object, parse_object
from flowfabric.integrations.http_steps.stream_formats import DONE, FORMATS, Ending, Events, type_of
from flowfabric.integrations.http_steps.token_counts import count_tokens
from flowfabric.integrations.token_estimates import estimated_tokens

__all__ = ["Answer", "Ending", "estimate_tokens", "read_answer"]

_OPENING_EVENTS: Final = 16
"""A stream is of no known format unless one of this many first events identifies it."""
_TAIL_BYTES: Final = 8_192
"""The end of any other stream is searched this far for its last events."""
_SMALL_BYTES_MAX: Final = 262_144
"""A larger JSON body is parsed only if it comes from a provider's path or mentions usage."""
_USAGE_MARKERS: Final = (b'"usage', b'eval_count"', b'"tokens_predicted"')
_FREE_PATHS: Final = {
    "GET": re.compile(r"/(v1\w*/models(/.*)?|models|api/(tags|ps|version)|responses/[^/]+/input_items)$"),
    "POST": re.compile(
        r"(/(messages/count_tokens|responses/input_tokens|count-tokens(:rawPredict)?|api/show)"
        r"|^(/v1)?/(tokenize|detokenize|apply-template)|:(countTokens|computeTokens))$"
    ),
}
_PROVIDER_PATH: Final = re.compile(
    r"(/chat/completions|/(v1|openai)/(completions|embeddings|responses)"
    r"|/audio/(speech|transcriptions|translations)|/images/(generations|edits|variations)|/batchPredictionJobs"
    r"|/model/.+/(converse|converse-stream|invoke|invoke-with-response-stream)"
    r"|:(generateContent|streamGenerateContent|embedContent|batchEmbedContents|rawPredict|streamRawPredict))$"
)
"""Paths that only model providers have. Many other APIs have ``/messages`` or ``/api/chat``."""
_GEMINI_STREAM: Final = ":streamGenerateContent"
_BATCH_RESULTS_PATH: Final = re.compile(r"/messages/batches/([^/]+)/results$")
_GEMINI_BATCH_PATH: Final = re.compile(r"(:batchGenerateContent|:asyncBatchEmbedContent|/batches/[^/:]+)$")
_GEMINI_BATCH_STATE: Final = re.compile(rb'"state"\s*:\s*"(BATCH|JOB)_STATE_')
_GEMINI_RESULTS_PATH: Final = re.compile(r"/files/batch-([^/:]+):download$")
_RESPONSE_PATH: Final = re.compile(r"/responses/([^/]+)$")
_FIRST_TOKEN: Final = re.compile(rb"\s*(data:|event:|.?)")
_STORED_KINDS: Final = (
    "response",
    "chat.completion",
    "chat.completion.chunk",
    "thread.run",
    "interaction",
    "agent.session.turn",
)
_RUNNING_TOTALS: Final = ("agent.session", "agent.session.subagent", "session", "session_thread")
_PENDING_STATUSES: Final = (
    "queued",
    "in_progress",
    "validating",
    "finalizing",
    "cancelling",
    "pending",
    "running",
    "waiting",
)


class Answer(msgspec.Struct, frozen=True):
    """What the body of a successful response says about itself.

    Attributes:
        ending: how the body ends.
        tokens: all billed tokens; None if the body does not report them, and 0 for a free call.
        partial_tokens: for a body that is cut or an error, the tokens reported so far. It is a lower bound,
            and equals ``tokens`` if the final usage has arrived.
        is_paid: whether the body is a model's answer, which ought to report its usage.
        answer_id: the provider's ID of an answer that can be fetched again with the same usage.
        is_pending: whether the answer is still being computed, so that a later fetch reports its usage.
        is_background: whether the answer with that ID may have been created without reporting its usage.
        stated_tokens: the usage in a fetched body that is no known answer, and so may be a report.
        estimated_tokens: the result of ``estimate_tokens``, if the caller has added it.
    """

    ending: Ending = Ending.UNKNOWN
    tokens: int | None = None
    partial_tokens: int = 0
    is_paid: bool = False
    answer_id: str | None = None
    is_pending: bool = False
    is_background: bool = False
    stated_tokens: int | None = None
    estimated_tokens: int = 0


def asks_model(method: str, path: str) -> bool:
    """Return whether a request is known to ask a model, before it has an answer."""
    return method == "POST" and (path.endswith("/v1/messages") or _PROVIDER_PATH.search(path) is not None)


def read_answer(method: str, path: str, content_type: str, body: bytes) -> Answer:
    """Read the decoded body of a response with a 2xx status. This never raises; ``path`` has no query."""
    method, path, body = method.upper(), path.rstrip("/"), framing.without_bom(body)
    if method not in _FREE_PATHS:
        return Answer()
    if _FREE_PATHS[method].search(path):
        return Answer(tokens=0)
    if (batch := _read_batch(path, body)) is not None:
        return batch

    # The SDKs ignore the content type, so servers get away with a wrong one.
    media_type = content_type.partition(";")[0].strip().lower()
    first_token = match[1] if (match := _FIRST_TOKEN.match(body)) else b""
    posted = path if method == "POST" else None
    if media_type == "text/event-stream" or (posted is not None and first_token in (b"data:", b"event:")):
        return _read_stream(posted, path, body, framing.server_sent_events)
    is_provider = bool(_PROVIDER_PATH.search(posted or ""))
    if is_provider and media_type == "application/vnd.amazon.eventstream":
        return _read_stream(posted, path, body, framing.aws_events)
    if (
        first_token == b"["
        and posted is not None
        and (path.endswith(_GEMINI_STREAM) or b'"usageMetadata"' in body)
    ):
        answer = _read_stream(posted, path, body, framing.array_elements)
        is_open = answer.ending is Ending.COMPLETE and not body.rstrip().endswith(b"]")
        return replace(answer, ending=Ending.CUT, partial_tokens=answer.tokens or 0) if is_open else answer
    # A transcription may be plain text, which is empty for silence.
    must_be_json = is_provider and media_type == "application/json" and "/audio/" not in path
    if first_token != b"{":
        is_blank = must_be_json and not first_token  # Providers send white space while the model works.
        return Answer(Ending.CUT if is_blank else Ending.UNKNOWN, is_paid=is_provider)
    if media_type != "application/x-ndjson":
        if (
            len(body) > _SMALL_BYTES_MAX
            and not is_provider
            and not any(map(body.__contains__, _USAGE_MARKERS))
        ):
            return Answer()
        if (document := framing.object_or_none(body)) is not None:
            return _read_document(posted, path, document)
        if must_be_json and not parse_object(next(framing.json_lines(body.lstrip())).data):
            return Answer(Ending.CUT, is_paid=True)
    return Answer() if posted is None else _read_stream(posted, path, body, framing.json_lines)


def estimate_tokens(request_body: bytes, content_type: str, body: bytes) -> int:
    """Estimate the tokens of a model's answer that reports none, and of its request."""
    body, media_type = framing.without_bom(body), content_type.partition(";")[0].strip().lower()
    first_token = match[1] if (match := _FIRST_TOKEN.match(body)) else b""
    documents: list[object] = [parse_object(request_body)]
    if media_type == "application/vnd.amazon.eventstream":
        events = framing.aws_events(body)
    elif media_type == "text/event-stream" or first_token in (b"data:", b"event:"):
        events = framing.server_sent_events(body)
    elif first_token == b"[":
        events = framing.array_elements(body)
    elif first_token != b"{":  # a transcription, or media
        return estimated_tokens([*documents, body.decode(errors="replace") if "text/" in media_type else ""])
    elif (document := framing.object_or_none(body)) is not None:
        return estimated_tokens([*documents, document])
    else:
        events = framing.json_lines(body)
    return estimated_tokens([*documents, *(parse_object(event.data) for event in events)])


def _read_document(posted: str | None, path: str, document: Document) -> Answer:
    """Read a body that is one JSON object. ``posted`` is the path if the request is a POST."""
    kind, identifier = document.get("object") or document.get("type"), document.get("id")
    if kind == "message_batch" and isinstance(identifier, str):  # its usage comes with its results
        return Answer(Ending.COMPLETE, is_paid=True, answer_id=identifier, is_pending=True)
    if kind == "thread.run.step":  # the run's usage includes it
        return Answer(Ending.COMPLETE, tokens=0)
    if kind in _RUNNING_TOTALS and "usage" in document and "/sessions" in path:
        return Answer(Ending.COMPLETE, is_paid=posted is not None)

    is_completion = stream_formats.is_completion(document, posted or "")
    is_answer = (
        is_completion
        or stream_formats.is_gemini(document, posted or "")
        or (stream_formats.is_ollama(document, posted or "") and document["done"])
        or (document.get("role") == "assistant" and "usage" in document and posted is not None)
    )
    answer_id = _stored_id(document, path)
    if posted is None and not is_answer and answer_id is None:
        return Answer(stated_tokens=count_tokens([document]))
    if answer_id is not None and _is_pending(document):
        return Answer(Ending.COMPLETE, is_paid=True, answer_id=answer_id, is_pending=True)

    tokens = count_tokens([document])
    # Fetching or cancelling a failed answer succeeds, and repeating that request would change nothing.
    if posted is not None and (
        (is_completion and stream_formats.has_failed_choice(document))
        or (path.endswith("/responses") and kind == "response" and document.get("status") == "failed")
        or _is_bare_error(posted, document)
    ):
        return Answer(Ending.ERROR, tokens, tokens or 0, is_paid=True, answer_id=answer_id)
    if is_answer or answer_id is not None or tokens is not None:
        is_background = answer_id is not None and _may_be_background(document)
        return Answer(Ending.COMPLETE, tokens, is_paid=True, answer_id=answer_id, is_background=is_background)
    if path.endswith("/moderations"):  # free unless it reports usage, as Mistral's does
        return Answer(tokens=0)
    return Answer(is_paid=bool(_PROVIDER_PATH.search(path)))


def _read_stream(
    posted: str | None, path: str, body: bytes, split: Callable[[bytes], Iterator[Event]]
) -> Answer:
    """Read a body that ``split`` divides into events. ``posted`` is the path if the request is a POST."""
    rest = split(body)
    events = [(event, parse_object(event.data)) for event in itertools.islice(rest, _OPENING_EVENTS)]
    matching = (
        candidate
        for event, document in events
        for candidate in FORMATS.values()
        if candidate.matches(event.name, document, posted or "")
    )
    if (stream_format := next(matching, None)) is None:
        return _read_other_stream(posted, body, events, rest, split)

    events += [(event, parse_object(event.data)) for event in rest]
    has_failed = any(stream_formats.is_error(event.name, document) for event, document in events)
    ending = Ending.ERROR if has_failed else stream_format.ending(events)
    tokens = count_tokens(document for _, document in events)
    is_whole = ending in (Ending.COMPLETE, Ending.UNKNOWN)
    is_final = is_whole or any(
        stream_formats.has_final_usage(event, document) and count_tokens([document]) is not None
        for event, document in events
    )

    # The latest copy of the stored answer has its ID and its status.
    copies = (
        as_object(document.get("response") or document.get("interaction")) or document
        for _, document in reversed(events)
    )
    stored = next((copy for copy in copies if _stored_id(copy, path)), {})
    resumed = _RESPONSE_PATH.search(path) if posted is None else None
    answer_id = _stored_id(stored, path) or (resumed[1] if resumed else None)
    if is_whole:
        is_pending = stored.get("object") == "thread.run" and _is_pending(stored)
    else:  # other answers stop when their connection does
        is_pending = not has_failed and not is_final and bool(resumed or stored.get("background"))
    return Answer(
        ending,
        tokens if is_final and not is_pending else None,
        0 if is_whole else tokens or 0,
        is_paid=True,
        answer_id=answer_id,
        is_pending=is_pending,
        is_background=answer_id is not None and _may_be_background(stored),
    )


def _read_other_stream(
    posted: str | None,
    body: bytes,
    opening: Events,
    rest: Iterator[Event],
    split: Callable[[bytes], Iterator[Event]],
) -> Answer:
    """Read a stream that no event identifies: a model's stream that failed at once, or any other feed."""
    is_sse, is_provider = split is framing.server_sent_events, bool(_PROVIDER_PATH.search(posted or ""))
    last = [(event, parse_object(event.data)) for event in split(body[-_TAIL_BYTES:])][-2:] if is_sse else []
    if posted is not None:
        is_ollama = split is framing.json_lines and posted.endswith(stream_formats.OLLAMA_PATHS)
        if any(
            _is_bare_error(posted, document)
            or (is_provider and stream_formats.is_error(event.name, document))
            or (is_ollama and len(opening) == len(document) == 1 and document.get("error"))
            for event, document in opening + last
        ):
            return Answer(Ending.ERROR, is_paid=True)
        has_begun = len(opening) == _OPENING_EVENTS or any(
            event.is_terminated and type_of(document) != "ping" for event, document in opening
        )
        if not has_begun and (is_provider or (is_sse and posted.endswith("/v1/messages"))):
            return Answer(Ending.CUT, is_paid=True)

    tokens = None
    is_list = split is framing.json_lines and len(opening) > 1
    if posted is not None and not is_list and b'"usage' in body:
        later = (parse_object(event.data) for event in rest if b'"usage' in event.data)
        tokens = count_tokens(itertools.chain((document for _, document in opening), later))
    # OpenAI's SDK closes the connection after `[DONE]`, whatever came before it.
    is_done = any(event.data == DONE or type_of(document) == "message_stop" for event, document in last[-1:])
    return Answer(
        Ending.COMPLETE if is_done else Ending.UNKNOWN, tokens, is_paid=is_provider or tokens is not None
    )


def _read_batch(path: str, body: bytes) -> Answer | None:
    """Read a body that may hold the results of a batch, or return None if it is any other."""
    if batch := _BATCH_RESULTS_PATH.search(path):
        return _read_batch_results(batch[1], body)
    if batch := _GEMINI_RESULTS_PATH.search(path):
        return _read_gemini_results(batch[1], (parse_object(line.data) for line in framing.json_lines(body)))
    if _GEMINI_BATCH_PATH.search(path) and _GEMINI_BATCH_STATE.search(body):
        return _read_gemini_batch(parse_object(body))
    return None


def _read_batch_results(batch_id: str, body: bytes) -> Answer:
    """Read the results of one of Anthropic's batches, which are the only report of its usage."""
    results = (as_object(parse_object(line.data).get("result")) for line in framing.json_lines(body))
    tokens = sum(count_tokens([result]) or 0 for result in results)
    return Answer(tokens=tokens, is_paid=True, answer_id=batch_id, is_background=True)


def _read_gemini_batch(document: Document) -> Answer | None:
    """Read one of Gemini's batches, whose results are inline or in a file. Return None if it is no batch."""
    kind, _, batch_id = str(document.get("name")).partition("/")
    if kind != "batches":
        return None
    # The operation's `response` repeats this output.
    output = as_object(as_object(document.get("metadata")).get("output") or document.get("response"))
    inline = as_object(output.get("inlinedResponses") or output.get("inlinedEmbedContentResponses"))
    if results := framing.objects_in(inline.get("inlinedResponses")):
        return _read_gemini_results(batch_id, results)
    return Answer(Ending.COMPLETE, is_paid=True, answer_id=batch_id, is_pending=True)


def _read_gemini_results(batch_id: str, results: Iterable[Document]) -> Answer:
    """Read the results of one of Gemini's batches, which are the only report of its usage."""
    tokens = 0
    for result in results:
        embedded = str(as_object(result.get("response")).get("tokenCount"))  # a number or a text
        tokens += count_tokens([result]) or (int(embedded) if re.fullmatch("[0-9]{1,15}", embedded) else 0)
    return Answer(tokens=tokens, is_paid=True, answer_id=batch_id, is_background=True)


def _stored_id(document: Document, path: str) -> str | None:
    """Return the ID of an answer that the provider keeps, or None for any other document."""
    identifier, kind = document.get("id"), document.get("object")
    if not isinstance(identifier, str) or not identifier:
        return None
    is_stored = (
        kind in _STORED_KINDS
        or (document.get("type") == "dream" and "usage" in document)
        or (kind == "batch" and "/batches" in path)
        or ("/interactions" in path and "status" in document and ("/v1beta" in path or "model" in document))
        or ("usage" in document and (path.endswith("/responses") or f"/responses/{identifier}" in path))
        or ("choices" in document and path.endswith(("/chat/completions", f"/completions/{identifier}")))
    )
    return identifier if is_stored else None


def _may_be_background(document: Document) -> bool:
    return document.get("background") is not False and "choices" not in document


def _is_pending(document: Document) -> bool:
    if document.get("status") == "requires_action":  # an interaction has ended then, but a run continues
        return document.get("object") == "thread.run"
    return document.get("status") in _PENDING_STATUSES


def _is_bare_error(path: str, document: Document) -> bool:
    """Return whether the response to a POST request is a provider's error instead of an answer."""
    error = document.get("error")
    if not error or "jsonrpc" in document or document.get("choices") or document.get("data"):
        return False
    if path.endswith("/messages"):
        return type_of(document) == "error" and type_of(as_object(error)).endswith("_error")
    return _PROVIDER_PATH.search(path) is not None and not document.get("output")
