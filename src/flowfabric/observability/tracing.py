"""OpenTelemetry tracing: one span for each command, handler run, step and request, in the caller's trace.

Pass a ``Tracing`` to the app to trace its commands, handlers and requests::

    ff = FlowFabric("postgresql://…", tracing=Tracing())

The submitter's W3C trace context is stored in two tags of the execution, so the handler runs in that
trace, on whichever worker and at whatever time it runs.

- Span attributes contain ids, but never a payload, a raw request path or a secret.
- Exception messages can contain user or store data, so a span records only the error code.
- A step gets a span each time it really runs, and none when its result comes from the journal. Stream frames
  get no spans.
- If no tracer provider is configured, spans are discarded and everything else works as usual.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from opentelemetry import context, trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import Link, Span, SpanContext, SpanKind, Status, StatusCode, TraceFlags
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
lazy from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter

from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.contracts.limits import TAG_VALUE_CHARS_MAX
from flowfabric.engine.layers import EntryPoint, Traced, outcome_of
from flowfabric.util.redaction import mask
from flowfabric.util.version import installed_version
lazy from flowfabric.contracts.leases import ClaimedWork

SERVICE: Final = "flowfabric"
LINKS_MAX: Final = 32
"""The maximum number of links from the span of a batched request to the spans of its callers."""
SERVER_ERRORS: Final = 500
EXPORT_S: Final = 2.0
"""The timeout for exporting one batch of spans. An unreachable collector delays shutdown by this long."""
EXPORT_VARIABLES: Final = ("OTEL_EXPORTER_OTLP_TIMEOUT", "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT")

UNTRACED: Final = "ff.append_frame"
"""The name of the only operation that gets no span.

A streamed model response appends one frame per token, which would produce far too many spans.
"""

HOST_CHARS_MAX: Final = 253
_PORTS: Final = {"http": 80, "https": 443}
_W3C: Final = TraceContextTextMapPropagator()


class Tracing:
    """Creates OpenTelemetry spans and propagates trace context.

    Args:
        provider: the tracer provider. Defaults to the process's global provider.
    """

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        self.backend: str | None = None
        """The type of the store, or None until it is known."""
        start = trace.get_tracer(SERVICE, installed_version(), provider).start_as_current_span
        self._is_exporting = False
        self._start = partial(start, record_exception=False, set_status_on_exception=False)

    @classmethod
    def exporting(cls) -> Tracing:
        """Return a ``Tracing`` that exports over OTLP, unless a tracer provider is already configured.

        The standard environment variables apply: ``OTEL_EXPORTER_OTLP_ENDPOINT`` sets the collector, and
        ``OTEL_SERVICE_NAME`` the service name.
        """
        if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
            resource = Resource.create({"service.version": installed_version()})
            # The SDK's default may name the executable, as in `unknown_service:python`.
            if str(resource.attributes["service.name"]).partition(":")[0] == "unknown_service":
                resource = resource.merge(Resource({"service.name": SERVICE}))
            provider = TracerProvider(resource=resource)
            provider.add_span_processor(
                BatchSpanProcessor(OTLPSpanExporter(timeout=export_timeout_s(os.environ)))
            )
            trace.set_tracer_provider(provider)
        tracing = cls()
        tracing._is_exporting = True
        return tracing

    # Commands

    def layer(self, inner: EntryPoint) -> EntryPoint:
        """Wrap an engine entry point so that each command gets a span."""
        return Traced(inner, self)

    @contextmanager
    def span(self, name: str, attributes: Mapping[str, str | int]) -> Iterator[Span]:
        """Open a span for the duration of the block, and mark it as failed if the block raises."""
        if name == UNTRACED:
            with trace.use_span(_unsampled(), record_exception=False, set_status_on_exception=False) as span:
                yield span
            return
        backend = {} if self.backend is None else {"backend": self.backend}
        with self._start(name, attributes={**attributes, **backend}) as span, _marking_errors(span):
            yield span

    # Propagating the trace from the submitter to the handler

    def carried(self) -> dict[str, str]:
        """Return the current trace context as tags for a submission. The result is empty outside a trace."""
        headers = self.headers()
        return {
            tag: headers[header]
            for header, tag in TRACE_TAGS.items()
            if header in headers and len(headers[header]) <= TAG_VALUE_CHARS_MAX
        }

    @contextmanager
    def running(self, claim: ClaimedWork, worker_instance_id: str) -> Iterator[Callable[[str], None]]:
        """Open the span of a handler's run, in the trace of the execution's submitter.

        Yields a callback to call with the failure category if the attempt fails.
        """
        stored = {header: claim.tags[tag] for header, tag in TRACE_TAGS.items() if tag in claim.tags}
        attributes: dict[str, str | int] = {
            "execution_id": claim.execution_id,
            "execution_kind": claim.execution_kind,
            "lane": claim.lane_id,
            "attempt_id": claim.attempt_id,
            "attempt_index": claim.attempt_index,
            "lease_id": claim.lease_id,
            "lease_epoch": claim.lease_epoch,
            "worker_instance_id": worker_instance_id,
        }
        with self._start(
            f"ff.run {claim.execution_kind}",
            context=_W3C.extract(stored),
            kind=SpanKind.CONSUMER,
            attributes=attributes,
        ) as span:
            yield lambda category: span.set_status(Status(StatusCode.ERROR, mask(category)))

    def for_resident(self) -> Callable[[], None]:
        """Return a function that makes the current span current in a handler that has stayed in memory.

        The function replaces the ended span of the handler's previous run, but not a span that is still open.
        """
        span = trace.get_current_span()

        def enter() -> None:
            if not trace.get_current_span().is_recording():
                context.attach(trace.set_span_in_context(span))

        return enter

    # Steps

    @contextmanager
    def step(self, name: str, attributes: Mapping[str, str | int]) -> Iterator[None]:
        """Open the span for one try of a step."""
        shown = {key: mask(value) if isinstance(value, str) else value for key, value in attributes.items()}
        with self._start(f"ff.step {mask(name)}", attributes=shown) as span:
            try:
                yield
            except Exception as error:
                span.set_attribute("error.type", type(error).__qualname__)
                span.set_status(Status(StatusCode.ERROR, type(error).__qualname__))
                raise

    def for_thread(self, function: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap a function so that it runs in the current span, whichever thread calls it."""
        current = context.get_current()

        def call() -> Any:
            with _attached(current):
                return function()

        return call

    def for_process(self) -> Callable[[], AbstractContextManager[object]]:
        """Return a picklable function that continues the current span in another process."""
        return partial(_continued, self.headers(), is_exporting=self._is_exporting)

    # HTTP

    def headers(self) -> dict[str, str]:
        """Return the current trace context as HTTP headers."""
        headers: dict[str, str] = {}
        _W3C.inject(headers)
        return headers

    def caller(self) -> SpanContext:
        """Return the current span's context, so that the span of a batched HTTP request can link to it."""
        return trace.get_current_span().get_span_context()

    @contextmanager
    def asking(
        self, method: str, route: str, callers: Iterable[SpanContext], *, server: str = ""
    ) -> Iterator[dict[str, str]]:
        """Open the client span of a request to a server, and yield the headers that propagate it.

        The span belongs to the first caller's trace, and links to the other callers.

        Args:
            method: the HTTP method.
            route: the request path, which contains at most an operation name.
            callers: the span contexts of the callers whose commands the request carries.
            server: the server's URL, which tracing backends use to draw service maps.
        """
        contexts = list({caller.span_id: caller for caller in callers if caller.is_valid}.values())
        contexts = [caller for caller in contexts if caller.trace_flags.sampled] or contexts[:1]
        parent = trace.set_span_in_context(trace.NonRecordingSpan(contexts[0])) if contexts else None
        attributes: dict[str, str | int] = {"http.request.method": method, "http.route": route}
        if server:
            attributes |= {"url.full": server.rstrip("/") + route, **_address_of(server)}
        with (
            self._start(
                f"{method} {route}",
                context=parent,
                kind=SpanKind.CLIENT,
                attributes=attributes,
                links=[Link(caller) for caller in contexts[1 : LINKS_MAX + 1]],
            ) as span,
            _marking_errors(span),
        ):
            yield self.headers()

    def answered(self, status: int) -> None:
        """Record the response status on the current request span."""
        trace.get_current_span().set_attribute("http.response.status_code", status)

    @contextmanager
    def serving(
        self, method: str, headers: Iterable[tuple[bytes, bytes]]
    ) -> Iterator[Callable[[str | None, int, str], None]]:
        """Open the server span of an incoming request, in the client's trace.

        Yields a callback to call with the route, status and request id when the request ends.
        """
        carrier: dict[str, str] = {}
        for name, value in headers:
            if name == b"tracestate" and "tracestate" in carrier:  # This list may be split over headers.
                carrier["tracestate"] += f",{value.decode('latin-1')}"
            elif name in (b"traceparent", b"tracestate", b"host"):
                carrier[name.decode("latin-1")] = value.decode("latin-1")
        with self._start(
            method,
            context=_W3C.extract(carrier),
            kind=SpanKind.SERVER,
            attributes={"http.request.method": method, **_address_of(f"//{carrier.get('host', '')}")},
        ) as span:
            yield lambda route, status, request_id: _end_request(span, method, route, status, request_id)


def _unsampled() -> Span:
    """Return an unsampled span.

    While it is current, neither the client nor the server records child spans.
    """
    current = trace.get_current_span().get_span_context()
    return trace.NonRecordingSpan(
        SpanContext(current.trace_id or 1, current.span_id or 1, is_remote=False, trace_flags=TraceFlags())
    )


@contextmanager
def _attached(current: context.Context) -> Iterator[None]:
    token = context.attach(current)
    try:
        yield
    finally:
        context.detach(token)


@contextmanager
def _continued(headers: Mapping[str, str], *, is_exporting: bool) -> Iterator[None]:
    """Continue a trace in a pool process, and flush its spans, since the process may be killed later."""
    if is_exporting:
        Tracing.exporting()
    try:
        with _attached(_W3C.extract(headers)):
            yield
    finally:
        if isinstance(provider := trace.get_tracer_provider(), TracerProvider):
            provider.force_flush()


def _address_of(url: str) -> dict[str, str | int]:
    """Return a URL's host and port as span attributes, or ``{}`` if the URL is invalid.

    >>> _address_of("https://flows.example/v1"), _address_of("//x:y")
    ({'server.address': 'flows.example', 'server.port': 443}, {})
    """
    try:
        address = urlsplit(url)
        host, port = address.hostname, address.port or _PORTS.get(address.scheme)
    except ValueError:
        return {}
    if host is None or len(host) > HOST_CHARS_MAX:
        return {}
    attributes: dict[str, str | int] = {"server.address": host}
    return attributes if port is None else {**attributes, "server.port": port}


def export_timeout_s(environment: Mapping[str, str]) -> float | None:
    """Return the timeout for exporting spans, or None if an OpenTelemetry environment variable sets it.

    >>> export_timeout_s({}), export_timeout_s({"OTEL_EXPORTER_OTLP_TIMEOUT": "10"})
    (2.0, None)
    """
    return None if any(environment.get(name) for name in EXPORT_VARIABLES) else EXPORT_S


def _end_request(span: Span, method: str, route: str | None, status: int, request_id: str) -> None:
    """Name a request's span after its route, and record the response status."""
    attributes: dict[str, Any] = {"http.response.status_code": status, "request_id": request_id}
    if route is not None:
        span.update_name(f"{method} {route}")
        attributes["http.route"] = route
    span.set_attributes(attributes)
    if status >= SERVER_ERRORS:
        span.set_attribute("error.type", str(status))
        span.set_status(Status(StatusCode.ERROR, str(status)))


@contextmanager
def _marking_errors(span: Span) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        span.set_attribute("error.type", outcome_of(error))
        span.set_status(Status(StatusCode.ERROR, outcome_of(error)))
        raise
