"""OpenTelemetry traces: one span for each command, handler, step and request, in the caller's trace.

``Tracing`` goes where commands, handlers and requests pass::

    ff = FlowFabric("postgresql://…", tracing=Tracing())

The trace of a submitter is stored with the execution, as W3C trace context in two tags, and a
handler runs in it, whoever runs it and whenever that is.

The rules this module keeps:

- An attribute names things by their ids. None holds a payload, a path as it was asked for, or a secret.
- An exception has words of users and of stores in it, so a span tells its code only.
- A step has a span for each try that runs, and none when the journal answers. A frame has none.
- Where no provider is configured, spans come to nothing, and everything else goes on.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from opentelemetry import context, trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode, TraceFlags
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.contracts.limits import TAG_VALUE_CHARS_MAX
from flowfabric.engine.layers import Traced, outcome_of
from flowfabric.util.version import installed_version

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from contextlib import AbstractContextManager

    from opentelemetry.trace import Span

    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.engine.layers import EntryPoint

SERVICE: Final = "flowfabric"
LINKS_MAX: Final = 32
"""How many callers of one request with many commands are linked to it."""
SERVER_ERRORS: Final = 500
EXPORT_S: Final = 2.0
"""How long a collector is tried for one batch of spans: so much longer an end takes without it."""
EXPORT_VARIABLES: Final = ("OTEL_EXPORTER_OTLP_TIMEOUT", "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT")

UNTRACED: Final = "ff.append_frame"
"""A model's answer has a frame for each token."""

HOST_CHARS_MAX: Final = 253
_PORTS: Final = {"http": 80, "https": 443}
_W3C: Final = TraceContextTextMapPropagator()


class Tracing:
    """Opens spans and carries trace context.

    Args:
        provider: where spans go; the one that is configured for the process when absent.
    """

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        self.backend: str | None = None
        """The kind of the store, once it is known."""
        start = trace.get_tracer(SERVICE, installed_version(), provider).start_as_current_span
        self._is_exporting = False
        self._start = partial(start, record_exception=False, set_status_on_exception=False)

    @classmethod
    def exporting(cls) -> Tracing:
        """Send spans as the variables of OpenTelemetry say, unless a provider is configured already.

        ``OTEL_EXPORTER_OTLP_ENDPOINT`` names the collector, ``OTEL_SERVICE_NAME`` the service.
        """
        if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
            from opentelemetry.exporter.otlp.proto.http.trace_exporter import (  # noqa: PLC0415 - heavy
                OTLPSpanExporter,
            )

            resource = Resource.create({"service.version": installed_version()})
            if resource.attributes.get("service.name", "unknown_service") == "unknown_service":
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
        """Wrap an entry point so that every command that passes it has a span."""
        return Traced(inner, self)

    @contextmanager
    def span(self, name: str, attributes: Mapping[str, str | int]) -> Iterator[Span]:
        """A span that is open for as long as the context is, and sees exceptions pass."""
        if name == UNTRACED:
            with trace.use_span(_unsampled(), record_exception=False, set_status_on_exception=False) as span:
                yield span
            return
        backend = {} if self.backend is None else {"backend": self.backend}
        with self._start(name, attributes={**attributes, **backend}) as span, _marking_errors(span):
            yield span

    # From the submitter to the handler

    def carried(self) -> dict[str, str]:
        """The trace in which we are, as tags for what is submitted now; none outside a trace."""
        headers = self.headers()
        return {
            tag: headers[header]
            for header, tag in TRACE_TAGS.items()
            if header in headers and len(headers[header]) <= TAG_VALUE_CHARS_MAX
        }

    @contextmanager
    def running(self, claim: ClaimedWork, worker_instance_id: str) -> Iterator[Callable[[str], None]]:
        """The span of a handler's run, in the trace of who submitted the execution.

        Yields what to call with a category if the attempt fails.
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
            yield lambda category: span.set_status(Status(StatusCode.ERROR, category))

    # Steps

    @contextmanager
    def step(self, name: str, attributes: Mapping[str, str | int]) -> Iterator[None]:
        """The span of one try of a step."""
        with self._start(f"ff.step {name}", attributes=attributes) as span:
            try:
                yield
            except Exception as error:
                span.set_attribute("error.type", type(error).__qualname__)
                span.set_status(Status(StatusCode.ERROR, type(error).__qualname__))
                raise

    def for_thread(self, function: Callable[[], Any]) -> Callable[[], Any]:
        """A function that runs in the current span, whichever thread calls it."""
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
        """The trace in which we are, as headers of a request."""
        found: dict[str, str] = {}
        _W3C.inject(found)
        return found

    def caller(self) -> SpanContext:
        """The span in which we are, to be linked to a request that carries its command."""
        return trace.get_current_span().get_span_context()

    @contextmanager
    def asking(
        self, method: str, route: str, callers: Iterable[SpanContext], *, server: str = ""
    ) -> Iterator[dict[str, str]]:
        """The span of a request to a server. Yields the headers that carry it there.

        It belongs to the trace of the first caller; the others are linked to it.

        Args:
            method: that of the request.
            route: the path, which names an operation at most.
            callers: whose commands the request carries.
            server: the server's address. Maps of services are drawn from it.
        """
        known = list({caller.span_id: caller for caller in callers if caller.is_valid}.values())
        known = [caller for caller in known if caller.trace_flags.sampled] or known[:1]
        parent = trace.set_span_in_context(trace.NonRecordingSpan(known[0])) if known else None
        attributes: dict[str, str | int] = {"http.request.method": method, "http.route": route}
        if server:
            attributes |= {"url.full": server.rstrip("/") + route, **_address_of(server)}
        with (
            self._start(
                f"{method} {route}",
                context=parent,
                kind=SpanKind.CLIENT,
                attributes=attributes,
                links=[Link(caller) for caller in known[1 : LINKS_MAX + 1]],
            ) as span,
            _marking_errors(span),
        ):
            yield self.headers()

    def answered(self, status: int) -> None:
        """Note in the span of a request what the server has answered."""
        trace.get_current_span().set_attribute("http.response.status_code", status)

    @contextmanager
    def serving(
        self, method: str, headers: Iterable[tuple[bytes, bytes]]
    ) -> Iterator[Callable[[str | None, int, str], None]]:
        """The span of a request to us, in the trace of the client. Yields what to call with its end."""
        carrier = {
            name.decode("latin-1"): value.decode("latin-1")
            for name, value in headers
            if name in (b"traceparent", b"tracestate", b"host")
        }
        with self._start(
            method,
            context=_W3C.extract(carrier),
            kind=SpanKind.SERVER,
            attributes={"http.request.method": method, **_address_of(f"//{carrier.get('host', '')}")},
        ) as span:
            yield lambda route, status, request_id: _end_request(span, method, route, status, request_id)


def _unsampled() -> Span:
    """A parent whose children, such as requests to a server and their spans there, are not recorded."""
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
    """Continue a trace in a process of the pool, which may be killed at any time afterwards."""
    if is_exporting:
        Tracing.exporting()
    try:
        with _attached(_W3C.extract(headers)):
            yield
    finally:
        if isinstance(provider := trace.get_tracer_provider(), TracerProvider):
            provider.force_flush()


def _address_of(url: str) -> dict[str, str | int]:
    """The host and the port in a URL, as attributes of a span; nothing of what is none.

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
    found: dict[str, str | int] = {"server.address": host}
    return found if port is None else {**found, "server.port": port}


def export_timeout_s(environment: Mapping[str, str]) -> float | None:
    """How long a collector is tried for one batch; None where the variables of OpenTelemetry say it.

    >>> export_timeout_s({}), export_timeout_s({"OTEL_EXPORTER_OTLP_TIMEOUT": "10"})
    (2.0, None)
    """
    return None if any(environment.get(name) for name in EXPORT_VARIABLES) else EXPORT_S


def _end_request(span: Span, method: str, route: str | None, status: int, request_id: str) -> None:
    """Name a request's span after its route, and say what came of it."""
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
