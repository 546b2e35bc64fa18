"""Exceptions of libraries keep the attributes that handlers read, and none of the credentials."""

import dataclasses
import gzip
import io
import json
import subprocess
import urllib.error
from http.client import HTTPMessage
from types import SimpleNamespace

import httpx
import httpx2
import jsonschema
import openai
import pydantic
import pytest
import requests
import sqlalchemy.exc
import urllib3
import werkzeug.exceptions
import yaml
from pydantic_core import PydanticCustomError
from starlette.exceptions import HTTPException

from flowfabric.task.stored_errors.exceptions import failure_of
from tests.task.stored_errors.journal import HeldBack, raised_by, rebuilt, stored

pytestmark = pytest.mark.library

SECRET = "planted-Marker-4711"
URL = "https://crm.example/customers?page=2"
BODY = {"error": {"code": "busy", "password": "required", "max_tokens": "5", "next_token": "abcdefgh12"}}


def httpx_error(library, *, url=URL, headers=None, body=BODY, response_headers=None, sent=b""):
    request = library.Request("POST", url, headers=headers, content=sent)
    told = {"Retry-After": "3", "Content-Encoding": "gzip", **(response_headers or {})}
    content = gzip.compress(json.dumps(body).encode())
    return raised_by(library.Response(429, headers=told, content=content, request=request).raise_for_status)


def openai_error(**options):
    response = httpx_error(httpx2, **options).response
    return openai.RateLimitError(
        f"Error code: 429 - {response.json()}", response=response, body=response.json()["error"]
    )


def requests_error(url=URL, headers=None, body=BODY, response_headers=None, sent=b""):
    response = requests.Response()
    response.request = requests.Request("POST", url, headers=headers, data=sent).prepare()
    response.status_code, response.url, response._content = 429, url, json.dumps(body).encode()
    response.headers.update({"Retry-After": "3", **(response_headers or {})})
    return raised_by(response.raise_for_status)


HTTP_ERRORS = {
    "httpx": lambda **options: httpx_error(httpx, **options),
    "httpx2": lambda **options: httpx_error(httpx2, **options),
    "openai": openai_error,
    "requests": requests_error,
}


@pytest.mark.parametrize("library", HTTP_ERRORS)
def test_an_http_error_keeps_its_response(library):
    error = HTTP_ERRORS[library]()
    assert failure_of(error).lost == ()
    for made in (rebuilt(error), rebuilt(rebuilt(error))):
        response = made.response
        assert (type(made), str(made), type(response)) == (type(error), str(error), type(error.response))
        assert (response.status_code, response.headers["retry-after"], response.json()) == (429, "3", BODY)
        assert (response.text, response.url) == (error.response.text, error.response.url)
        assert (made.request.method, str(made.request.url)) == ("POST", URL)
        assert getattr(made, "body", None) == getattr(error, "body", None)
        with pytest.raises(HeldBack, match="headers"):
            made.request.headers.get("Accept")


@pytest.mark.parametrize("library", HTTP_ERRORS)
@pytest.mark.parametrize(
    "planted",
    [
        {"headers": {"X-Anything": SECRET}},
        {"headers": {"Cookie": f"id={SECRET}"}},
        {"headers": {"X-Service-Token": SECRET}, "body": {"error": {"message": f"bad: {SECRET}"}}},
        {
            "headers": {"Authorization": f"Bearer sk-{SECRET}"},
            "body": {"error": {"message": f"bad: sk-{SECRET}"}},
        },
        {"url": f"https://me:{SECRET}@crm.example/"},
        {"url": f"https://crm.example/?page=2&key={SECRET}"},
        {"url": f"https://crm.example/?X-Amz-Signature={SECRET}"},
        {"response_headers": {"Set-Cookie": f"id={SECRET}; Path=/"}},
        {"body": {"error": {"access_token": SECRET}}},
        {"sent": SECRET.encode()},
    ],
    ids=str,
)
def test_the_credentials_of_a_request_are_not_stored(library, planted):
    error = HTTP_ERRORS[library](**planted)
    assert SECRET.encode() not in stored(error)
    made = rebuilt(error)
    assert (type(made), made.response.status_code) == (type(error), 429)


@pytest.mark.parametrize("library", HTTP_ERRORS)
def test_a_response_that_is_too_large_keeps_its_status(library):
    made = rebuilt(HTTP_ERRORS[library](body={"error": {"message": "x" * 400_000}}))
    assert made.response.status_code == 429
    with pytest.raises(HeldBack, match="content"):
        made.response.json()


def test_an_error_of_urllib_keeps_its_body_and_leaves_it_unread():
    headers = HTTPMessage()
    headers["Retry-After"] = "3"
    with (
        urllib.error.HTTPError(URL, 429, "Slow down", headers, io.BytesIO(b"busy")) as error,
        rebuilt(error) as made,
    ):
        for one in (error, made):
            assert (one.status, one.reason, one.url, one.headers["retry-after"]) == (
                429,
                "Slow down",
                URL,
                "3",
            )
            assert (one.read(), one.info()["Retry-After"]) == (b"busy", "3")


class Signup(pydantic.BaseModel):
    age: int = pydantic.Field(gt=17)
    name: str
    team: str
    tags: list[str]
    password: str = pydantic.Field("", min_length=50)

    @pydantic.field_validator("name")
    @classmethod
    def known(cls, name):
        raise ValueError("unknown")

    @pydantic.field_validator("team")
    @classmethod
    def open(cls, team):
        raise PydanticCustomError("closed", "team {team} is closed", {"team": team})


@pytest.mark.parametrize(
    "validate", [Signup.model_validate, lambda data: Signup.model_validate_json(json.dumps(data))]
)
def test_a_validation_error_keeps_its_errors(validate):
    error = raised_by(validate, {"age": 3, "name": "x", "team": "red", "tags": 1})
    made = rebuilt(error)
    assert (type(made), str(made), made.title) == (pydantic.ValidationError, str(error), "Signup")
    assert (repr(made.errors()), made.json()) == (repr(error.errors()), error.json())


def test_a_validation_error_of_a_large_input_keeps_its_errors():
    error = raised_by(Signup.model_validate, {"other": list(range(100_000))})
    made = rebuilt(error)
    assert (made.errors(include_input=False), str(made)) == (error.errors(include_input=False), str(error))


@dataclasses.dataclass
class Login:
    user: str
    password: str


def carrying(**attributes):
    error = ValueError("refused")
    vars(error).update(attributes)
    return error


WITH_SECRETS = [
    carrying(api_key=SECRET, hint=f"check {SECRET}"),
    carrying(auth=("me", SECRET)),
    carrying(login=Login("me", SECRET)),
    carrying(key=pydantic.SecretStr(SECRET)),
    carrying(options={"headers": {"X-Api-Key": SECRET}}),
    carrying(pairs=[(b"authorization", SECRET.encode())]),
    carrying(request=SimpleNamespace(method="GET", url=URL, headers={"X-Anything": SECRET})),
    carrying(client=requests.Session()),
    ConnectionError(f"cannot reach postgresql://me:{SECRET}@db/shop"),
    ConnectionError(f"cannot reach host=db password={SECRET}"),
    subprocess.CalledProcessError(1, ["curl", "-H", f"Authorization: Bearer {SECRET}"]),
    subprocess.CalledProcessError(1, ["login", "--password", SECRET]),
    raised_by(getattr, SimpleNamespace(anything=SECRET), "missing"),
    raised_by(Signup.model_validate, {"password": SECRET}),
    sqlalchemy.exc.IntegrityError("INSERT", (SECRET,), ValueError("twice"), hide_parameters=True),
]
WITH_SECRETS[7].client.headers["X-Anything"] = SECRET


@pytest.mark.parametrize("error", WITH_SECRETS, ids=lambda error: type(error).__name__)
def test_other_credentials_are_not_stored(error):
    assert SECRET.encode() not in stored(error)
    assert isinstance(rebuilt(error), type(error))


@pytest.mark.parametrize(
    "value",
    [
        "Invalid authorization: token expired",
        "the bearer certificate is missing; cookie: too large",
        "unexpected token=ETH, password=None, max_tokens=4096, key=customer-4711",
        "mail to someone@example.com failed at https://example.com/a@b?page=2",
        ("auth", "client_id_2"),
        ("cookie", "session_id"),
        {
            "password": ["too short"],
            "token": "ETH",
            "secret": "is missing",
            "idempotency_key": "order-4711-1",
        },
    ],
    ids=str,
)
def test_text_that_only_mentions_credentials_is_not_masked(value):
    assert rebuilt(ValueError(value)).args == (value,)


def test_using_a_credential_holds_back():
    error = carrying(api_key=SECRET, token="+")
    assert failure_of(error).lost == ("api_key (str)",)
    assert rebuilt(error).token == "+"
    with pytest.raises(HeldBack, match="api_key"):
        rebuilt(error).api_key.encode()


WITHOUT_ADAPTERS = [
    (raised_by(yaml.safe_load, "a: [\nb: }"), lambda error: (error.problem, error.problem_mark.line)),
    (
        raised_by(jsonschema.validate, {"a": [1]}, {"properties": {"a": {"items": {"type": "string"}}}}),
        lambda error: (error.message, error.path, error.json_path, error.validator, error.instance),
    ),
    (
        HTTPException(404, "gone", {"X-Id": "7"}),
        lambda error: (error.status_code, error.detail, error.headers),
    ),
    (werkzeug.exceptions.MethodNotAllowed(["GET"]), lambda error: (error.code, error.get_headers())),
    (
        urllib3.exceptions.MaxRetryError(urllib3.HTTPConnectionPool("db", 1), "/a", OSError(111, "refused")),
        lambda error: (error.url, error.reason.errno, error.pool.host),
    ),
    (
        carrying(headers=urllib3.HTTPHeaderDict({"Retry-After": "3"})),
        lambda error: (error.headers["retry-after"], error.headers.get("no"), dict(error.headers)),
    ),
]


@pytest.mark.parametrize(
    ("error", "read"), WITHOUT_ADAPTERS, ids=[type(one).__name__ for one, _ in WITHOUT_ADAPTERS]
)
def test_errors_of_libraries_without_an_adapter_keep_their_data(error, read):
    made = rebuilt(error)
    assert (made.__class__, str(made), read(made)) == (type(error), str(error), read(error))
