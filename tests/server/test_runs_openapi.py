"""The typed OpenAPI document of ``/v1/runs``."""

import json
import re
from dataclasses import dataclass, field, make_dataclass
from datetime import timedelta
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest
from jsonschema import Draft202012Validator
from openapi_spec_validator import OpenAPIV31SpecValidator

from flowfabric import FlowFabric, Task
from flowfabric.cli import main
from flowfabric.codec import encode_value
from flowfabric.codec.type_schemas import schema_of
from flowfabric.contracts.states import PublicState
from flowfabric.server.routes import ROUTES
from flowfabric.server.runs_openapi import runs_document
from flowfabric.server.schema_components import Components
from flowfabric.testing import simulate
from tests.server.roles import client_of

pytestmark = pytest.mark.library

APP = FlowFabric("memory://")
OtherItem = make_dataclass("Item", [("code", int)])


@dataclass
class Item:
    name: str
    default: int = 1
    parts: list[Item] = field(default_factory=list)


class Cat(msgspec.Struct, tag=1):
    lives: int = 9


class Dog(msgspec.Struct, tag=2):
    toys: dict = {}


class Node(pydantic.BaseModel):
    colour: Literal["red", "black"] = "red"
    below: Node | None = None


@APP.handler(signals={"paid": Item, "a/b {c}": int})
async def order(task: Task, item: Item) -> Item:
    return item


@APP.handler(name="a/b", signals={"paid": OtherItem})
async def other(item: OtherItem) -> int:
    return item.code


@APP.handler(name="a b")
async def several(pet: Cat | Dog, node: Node, count: int = 1) -> Node:
    return node


@APP.handler(name="Run")
async def binary(data: bytes) -> bytes:
    return data


class Line(pydantic.BaseModel):
    unit_cents: int = pydantic.Field(1, alias="unitCents")


class Receipt(pydantic.BaseModel, serialize_by_alias=True, extra="forbid", ser_json_timedelta="float"):
    line: Line
    total_cents: int = pydantic.Field(alias="totalCents")
    took: timedelta = timedelta(seconds=1)
    number: int = 7

    @pydantic.field_serializer("number")
    def as_text(self, number):
        return str(number)


@APP.handler(name="ü")
async def optional(count: int = 1) -> None:
    pass


@pytest.fixture
def ff():
    return APP


@pytest.fixture
async def api(sim):
    await sim.settle()
    async with client_of(sim.engine) as client:
        yield client


@pytest.fixture
async def document(api):
    return (await api.get("/v1/openapi.json")).json()


def fits(document, schema, value):
    schema = {"$ref": f"#/components/schemas/{schema}"} if isinstance(schema, str) else schema
    return Draft202012Validator({**schema, "components": document["components"]}).is_valid(value)


@pytest.mark.slow
async def test_the_typed_document_keeps_the_rules_of_openapi(document):
    OpenAPIV31SpecValidator(document).validate()
    references = set(re.findall(r'"#/components/schemas/([^"]*)"', json.dumps(document)))
    assert references == document["components"]["schemas"].keys()


def test_the_document_describes_the_routes_of_runs_and_no_others():
    document = runs_document([])
    operations = {
        (method.upper(), path): one for path, at in document["paths"].items() for method, one in at.items()
    }
    assert operations.keys() == {
        (one.method, one.template) for one in ROUTES if one.path.startswith("/v1/runs")
    }
    for operation in operations.values():
        assert operation["tags"] == ["runs"]
        assert "FlowFabric-Namespace" in [parameter["name"] for parameter in operation["parameters"]]
    assert document["components"]["schemas"]["Run"]["properties"]["public_state"]["enum"] == list(PublicState)
    assert fits(document, "Submission", {"kind": "any", "input": [1]})


async def test_the_document_accepts_the_submissions_and_the_runs_of_the_server(document, api, sim):
    for submission in (
        {"kind": "order", "input": {"name": "a", "parts": [{"name": "b", "default": 2}]}},
        {"kind": "a/b", "input": {"code": 1}},
        {"kind": "a b", "input": {"pet": {"type": 2, "toys": {"a": 1}}, "node": {"below": {}}}},
        {"kind": "Run", "input_base64": "/w=="},
        {"kind": "ü"},
    ):
        assert fits(document, "Submission", submission)
        run = (await api.post("/v1/runs", json=submission)).json()
        await sim.settle()
        ended = (await api.get(f"/v1/runs/{run['execution_id']}")).json()
        assert ended["public_state"] == "completed"
        assert fits(document, "Run", run)
        assert fits(document, "Run", ended)
    assert fits(document, "RunList", (await api.get("/v1/runs")).json())
    for wrong in (
        {"kind": "unknown"},
        {"kind": "order"},
        {"kind": "order", "input": {"code": 1}},
        {"kind": "order", "input": {"name": "a", "parts": [{"name": "b", "default": "2"}]}},
        {"kind": "a b", "input": {"pet": {"type": 1}, "node": {"below": {"colour": "blue"}}}},
        {"kind": "ü", "colour": "red"},
    ):
        assert not fits(document, "Submission", wrong)


async def test_only_results_have_defaults(document):
    schemas = document["components"]["schemas"]
    assert schemas["order.input.Item"]["properties"]["default"] == {"type": "integer"}
    assert schemas["order.result.Item"]["properties"]["default"] == {"type": "integer", "default": 1}


async def test_a_signal_s_path_takes_the_payload_of_each_kind_that_declares_it(document):
    for start in ("/v1/runs/{id}", "/v1/runs/by-key/{key}"):
        paid, odd = (
            document["paths"][f"{start}/signals/{name}"]["post"]["requestBody"]["content"]["application/json"]
            for name in ("paid", "a%2Fb%20%7Bc%7D")
        )
        payloads = ({"name": "a"}, {"code": 1}, 1)
        assert [fits(document, paid["schema"], payload) for payload in payloads] == [True, True, False]
        assert [fits(document, odd["schema"], payload) for payload in payloads] == [False, False, True]


async def test_another_namespace_has_its_own_kinds(api):
    response = await api.get("/v1/openapi.json", headers={"FlowFabric-Namespace": "other"})
    assert response.json() == runs_document([])


def test_a_reference_that_leads_nowhere_allows_any_value():
    components = Components()
    references = [{"$ref": one} for one in ("#/$defs/gone", "other.json#/a", "#")]
    components.add_declared("k", {"prefixItems": references}, is_input=True)
    assert components.schemas == {"k": {"prefixItems": [{}, {}, {"$ref": "#/components/schemas/k"}]}}


async def test_the_command_prints_the_same_document_for_an_app(document, capsys, monkeypatch):
    monkeypatch.setattr("flowfabric.cli.verbs.openapi.load_app", lambda _: print("imported") or APP)
    assert main(["openapi", "app:ff"]) == 0
    assert json.loads(capsys.readouterr().out) == document


def test_the_command_reads_the_store_without_an_app(tmp_path, capsys):
    url = f"sqlite:///{tmp_path / 'work.db'}"
    main(["submit", "k", "--url", url])
    capsys.readouterr()
    assert main(["openapi", "--url", url]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == runs_document([])
    assert "untyped" in err


async def test_the_schema_of_a_result_describes_what_its_models_write():
    app = FlowFabric("memory://")

    @app.handler
    async def pay() -> list[Receipt]:
        return [Receipt(line=Line(), totalCents=5)]

    async with simulate(app) as sim, client_of(sim.engine) as api:
        run = await app.submit(pay)
        await run.wait()
        result = (await api.get(f"/v1/runs/{run.execution_id}")).json()["result"]
        document = (await api.get("/v1/openapi.json")).json()
    assert result == [{"line": {"unit_cents": 1}, "totalCents": 5, "took": 1.0, "number": "7"}]
    assert fits(document, "pay.result", result)
    assert not fits(document, "pay.result", [result[0] | {"line": {"unit_cents": "one"}}])


def test_the_schema_of_a_result_allows_the_form_without_a_serializer_that_cannot_be_read():
    class Count(pydantic.BaseModel):
        number: Annotated[int, pydantic.PlainSerializer(lambda number: [number], list[int])]

    validator = Draft202012Validator(json.loads(schema_of(Count, as_written=True)))
    assert validator.is_valid(json.loads(encode_value(Count(number=1), Count)[0]))
    assert not validator.is_valid({"number": "one"})
