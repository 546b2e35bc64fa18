"""The OpenAPI document, generated from the route table and the contracts."""

from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.client.exports import FORMATS
from flowfabric.contracts.packed import JSON, MSGPACK
from flowfabric.contracts.schema import Form, Schema, Schemas
from flowfabric.core.registry import result_type_of
from flowfabric.server.live.response import EVENT_STREAM
from flowfabric.server.permissions import roles_for
from flowfabric.server.routing import (
    PATH_FIELD,
    ROUTES,
    EventText,
    ExportText,
    PageText,
    Parameter,
    PlainText,
    Route,
)
from flowfabric.util.version import installed_version

VERSION: Final = "3.1.0"
_TEXT: Final = "text/plain"
_BY_KEY: Final = "/v1/runs/by-key/{key}"
_PROBLEM: Final[Schema] = {
    "type": "object",
    "description": "An error response.",
    "properties": {
        "error": {"type": "string", "description": "the error code, followed by details"},
        "kind": {"type": "string", "description": "the category of the error"},
        "retryable": {"type": "boolean", "description": "whether the same request may succeed later"},
        "code": {"type": "string"},
        "message": {"type": "string", "description": "a description of the error and how to resolve it"},
        "details": {"type": "object", "additionalProperties": {"type": "string"}},
    },
    "required": ["error"],
}
_HEADER: Final[Schema] = {"type": "string", "maxLength": 256, "pattern": "^[!-~]*$"}
_REQUEST_ID: Final = Parameter(
    "A request id. Send the same value when retrying after a lost response.",
    _HEADER | {"pattern": "^[ -~]*$"},
)
_LAST_EVENT_ID: Final = Parameter(
    "The id of the last message processed. The stream resumes after it, without gaps.", _HEADER
)
_TEXTS: Final = {
    PlainText: [_TEXT],
    PageText: ["text/html", "text/javascript", "text/css"],
    EventText: [EVENT_STREAM],
    ExportText: [file_format.media_type for file_format in FORMATS.values()],
}


def openapi_document() -> dict[str, Any]:
    """Return the OpenAPI document for the HTTP API."""
    public, plain = Schemas(Form.PUBLIC), Schemas(Form.PLAIN)
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        for row, name in _rows_of(route):
            schemas, forms = (plain, [JSON, MSGPACK]) if row.form is Form.PLAIN else (public, [JSON])
            described = describe_route(row, name, schemas, forms)
            paths.setdefault(row.path, {})[row.method.lower()] = described
    _add_reads_below_key(paths, plain)
    return document_of(paths, public.found | plain.found)


def _add_reads_below_key(paths: dict[str, dict[str, Any]], schemas: Schemas) -> None:
    """Document GET on the paths below a key, where it reads the run of a longer key with slashes."""
    read = next(route for route in ROUTES if route.path == _BY_KEY)
    for route in ROUTES:
        if route.path.startswith(f"{_BY_KEY}/"):
            name = f"{read.endpoint.__name__}_containing_{route.path.split('/')[-2]}"
            summary = f"Read the run whose key is the whole path after by-key/. Prefer GET {_BY_KEY}."
            row = replace(read, path=route.path, summary=summary)
            paths[route.path]["get"] = describe_route(row, name, schemas, [JSON, MSGPACK])


def document_of(paths: dict[str, dict[str, Any]], schemas: dict[str, Schema]) -> dict[str, Any]:
    """Return an OpenAPI document with these paths and schemas."""
    return {
        "openapi": VERSION,
        "info": {"title": "FlowFabric", "version": installed_version(), "license": {"name": "Apache-2.0"}},
        "paths": paths,
        "components": {
            "schemas": {"Problem": _PROBLEM, **schemas},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _rows_of(route: Route) -> Iterator[tuple[Route, str]]:
    """Yield the routes to document for ``route``, each with its OpenAPI operation id.

    A route whose path has an ``{operation}`` parameter is expanded into one route per command.
    """
    if route.path_operations is None:
        yield route, route.endpoint.__name__
        return
    for name, kind in route.path_operations().items():
        row = replace(
            route,
            path=route.path.replace("{operation}", name),
            summary=(kind.__doc__ or "").strip().partition("\n")[0],
            roles=roles_for(name),
            body=kind,
            statuses={200: result_type_of(kind)},
        )
        yield row, f"command_{name}"


def describe_route(route: Route, name: str, schemas: Schemas, forms: list[str]) -> Schema:
    """Return a route's OpenAPI operation, with ``name`` as its id and bodies in the media types ``forms``."""
    in_path = PATH_FIELD.findall(route.path)
    headers = {} if route.method == "GET" else {"Idempotency-Key": _REQUEST_ID}
    if EventText in route.statuses.values():
        headers["Last-Event-ID"] = _LAST_EVENT_ID
    parameters = [
        {"name": field, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        for field in in_path
    ] + [
        {
            "name": key,
            "in": location,
            "required": parameter.required,
            "description": parameter.summary,
            "schema": parameter.schema,
        }
        for location, by_name in (("query", route.query), ("header", headers))
        for key, parameter in by_name.items()
    ]

    responses = {str(status): _success(kind, schemas, forms) for status, kind in route.statuses.items()}
    problem = _content({"$ref": "#/components/schemas/Problem"}, [JSON])
    responses["default"] = {"description": "The request was rejected or failed.", "content": problem}
    has_numbers = any(parameter.schema.get("type") == "integer" for parameter in route.query.values())
    if route.form is Form.PUBLIC and (has_numbers or "attempt_index" in in_path):  # see invalid_number()
        responses["400"] = responses["default"] | {"content": problem | _content({"type": "string"}, [_TEXT])}

    entry: Schema = {
        "operationId": name,
        "summary": route.summary,
        "parameters": parameters,
        "responses": responses,
    }
    if route.roles:
        entry["security"] = [{"token": []}]
        entry["description"] = f"Needs one of the roles: {', '.join(sorted(route.roles))}."
    if route.body is not None:
        body = _with_optional_fields(schemas.of(route.body), set(in_path), schemas)
        entry["requestBody"] = {"required": not route.is_body_optional, "content": _content(body, forms)}
    return entry


def _with_optional_fields(schema: Schema, fields: set[str], schemas: Schemas) -> Schema:
    """Return a request body's schema, changed so that ``fields``, which the path supplies, are optional."""
    resolved = dict(schemas.found[schema["$ref"].rpartition("/")[2]]) if "$ref" in schema else {}
    if fields.isdisjoint(resolved.get("properties", ())):
        return schema
    required = [name for name in resolved.pop("required", ()) if name not in fields]
    return resolved | {"required": required} if required else resolved


def _success(kind: Any, schemas: Schemas, forms: list[str]) -> Schema:
    if kind is None:
        return {"description": "No content."}
    if kind is bytes:
        schema, forms = {"type": "string", "format": "binary"}, ["application/octet-stream"]
    elif kind in _TEXTS:
        schema, forms = {"type": "string"}, _TEXTS[kind]
    else:
        schema = schemas.of(kind)
    return {"description": "Success.", "content": _content(schema, forms)}


def _content(schema: Schema, forms: list[str]) -> Schema:
    return {form: {"schema": schema} for form in forms}
