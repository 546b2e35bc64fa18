"""The OpenAPI document of ``/v1/runs``, typed by handler declarations, for generating clients."""

from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final
from urllib.parse import quote

from msgspec.structs import replace

from flowfabric.contracts.packed import JSON
from flowfabric.contracts.schema import Form, Schema, Schemas
from flowfabric.core.payloads.payload_schemas import LISTS_ARGUMENTS
from flowfabric.server.live.response import EVENT_STREAM
from flowfabric.server.live.runs import RunUpdate
from flowfabric.server.openapi import describe_route, document_of
from flowfabric.server.routing import ROUTES
from flowfabric.server.schema_components import Components
lazy from flowfabric.client.declarations import Declaration

PREFIX: Final = "/v1/runs"
TAG: Final = "runs"
_NAMES: Final = {"RunDocument": "Submission", "RunAnswer": "Run"}
_NULL: Final[Schema] = {"type": "null"}
_NAMESPACE: Final[Schema] = {
    "name": "FlowFabric-Namespace",
    "in": "header",
    "required": False,
    "description": "The namespace. A token that is bound to a namespace needs none.",
    "schema": {"type": "string", "minLength": 1},
}
_POSITIONAL: Final = ("prefixItems", "minItems", "maxItems")


def runs_document(declarations: Iterable[Declaration]) -> dict[str, Any]:
    """Return the document for the current declaration of each kind. Without any, all values are untyped."""
    current = sorted((one for one in declarations if one.is_current), key=attrgetter("kind"))
    fixed = Schemas(Form.PLAIN, name_of=lambda kind: _NAMES.get(kind.__name__, kind.__name__))
    paths: dict[str, dict[str, Any]] = {}
    for route in sorted(ROUTES, key=attrgetter("path", "method")):
        if f"{route.path}/".startswith(f"{PREFIX}/"):
            operation = describe_route(
                replace(route, path=route.template), route.endpoint.__name__, fixed, [JSON]
            )
            operation |= {"tags": [TAG], "parameters": [*operation["parameters"], _NAMESPACE]}
            paths.setdefault(route.template, {})[route.method.lower()] = operation
    updates = {"schema": fixed.of(RunUpdate)}
    paths[f"{PREFIX}/{{id}}/follow"]["get"]["responses"]["200"]["content"] = {EVENT_STREAM: updates}

    components = Components()
    components.schemas |= fixed.found
    if current:
        _add_kinds(components, current)
    paths |= _signal_paths(components, current, paths)
    return document_of(paths, components.schemas) | {"tags": [{"name": TAG}]}


def _add_kinds(components: Components, declarations: list[Declaration]) -> None:
    """Replace ``Submission`` and ``Run`` by unions with one member for each kind."""
    submission, run = components.schemas["Submission"], components.schemas["Run"]
    submissions, runs = {}, {}
    for declaration in declarations:
        kind = declaration.kind
        common: Schema = {"description": declaration.description} if declaration.description else {}
        given, returned = dict(submission["properties"]), dict(run["properties"])
        given["kind"] = returned["kind"] = {"type": "string", "const": kind}
        required = ["kind"]
        # A handler that takes bytes or any value has no schema, and only then is input_base64 of use.
        if declaration.input_schema:
            value = components.add_declared(
                f"{kind}.input", _by_name(declaration.input_schema), is_input=True
            )
            del given["input_base64"]
            returned["input"] = {"anyOf": [value, _NULL]}
            given["input"] = returned["input"] if declaration.input_is_optional else value
            required += [] if declaration.input_is_optional else ["input"]
        if len(declaration.arguments_schema.get("properties", ())) > 1:
            schema, required = _by_name(declaration.arguments_schema), ["kind"]
            given["arguments"] = components.add_declared(f"{kind}.arguments", schema, is_input=True)
        else:
            del given["arguments"]
        if declaration.result_schema:
            value = components.add_declared(f"{kind}.result", declaration.result_schema, is_input=False)
            returned["result"] = {"anyOf": [value, _NULL]}
        closed = {"properties": given, "required": required, "additionalProperties": False}
        submissions[kind] = components.add(f"{kind}.Submission", submission | common | closed)
        runs[kind] = components.add(f"{kind}.Run", run | common | {"properties": returned})
    components.schemas["Submission"] = _union(submission["description"], submissions)
    components.schemas["Run"] = _union(run["description"], runs)


def _by_name(schema: Schema) -> Schema:
    """Narrow the input of a handler with several parameters to an object. The server also takes an array."""
    if LISTS_ARGUMENTS not in schema:
        return schema
    return {key: value for key, value in schema.items() if key not in _POSITIONAL} | {"type": "object"}


def _union(description: str, members: dict[str, Schema]) -> Schema:
    mapping = {kind: member["$ref"] for kind, member in members.items()}
    return {
        "description": description,
        "oneOf": list(members.values()),
        "discriminator": {"propertyName": "kind", "mapping": mapping},
    }


def _signal_paths(
    components: Components, declarations: list[Declaration], paths: dict[str, dict[str, Any]]
) -> dict[str, dict[str, Any]]:
    """Return the paths of the declared signals. A path accepts the payload of every kind that declares it."""
    payloads: dict[str, list[tuple[Schema, Schema]]] = {}
    for declaration in declarations:
        for name, schema in (declaration.signal_schemas or {}).items():
            known = payloads.setdefault(name, [])
            if all(schema != other for other, _ in known):
                reference = components.add_declared(
                    f"{declaration.kind}.signal.{name}", schema, is_input=True
                )
                known.append((schema, reference))

    typed: dict[str, dict[str, Any]] = {}
    for name, known in sorted(payloads.items()):
        options = [reference for _, reference in known]
        body = {"schema": options[0] if len(options) == 1 else {"anyOf": options}}
        segment = quote(name, safe="")
        for path in (path for path in paths if path.endswith(("/signals/{name}", "/requests/{name}"))):
            general = paths[path]["post"]
            operation = general | {
                "operationId": f"{general['operationId']}.{segment}",
                "parameters": [one for one in general["parameters"] if one["name"] != "name"],
                "requestBody": {"required": True, "content": {JSON: body}},
            }
            typed[path.replace("{name}", segment)] = {"post": operation}
    return typed
