"""Secrets to plant, and the encodings in which they reach logs and error messages."""

import base64
import html
import json
import re
from urllib.parse import quote, quote_plus

from flowfabric.client.links import make_link

SIGNATURE = "5ec2e7" * 10 + "5ec2"
TOKEN = f"k1:{SIGNATURE}"
LINK = make_link(
    "{fp:7}:0f2b4b4e-6c0e-4a39-8f0e-2a6b9d8f1c22", "w", TOKEN, name="ok", public_url="https://flows.example"
)
KEY, PASSWORD = "q7Zx41LmPw90RtYb", "Tr0ub4dor3xyz"

PLANTED = {
    "token": (TOKEN, SIGNATURE[:32]),
    "link": (LINK, LINK.partition("#")[2][90:130]),
    "key in a query": (f"https://maps.example/?q=Ghent&api_key={KEY}", KEY),
    "key in a header": (f'{{"x-api-key": "{KEY[::-1]}"}}', KEY[::-1]),
    "password": (f"postgresql://ana:{PASSWORD}@db/work", PASSWORD),
}
"""For each kind of secret, a text that holds it and the part that must not be found."""

ENCODINGS = {
    "plain": str,
    "percent": lambda text: quote(text, safe=""),
    "percent twice": lambda text: quote(quote_plus(text), safe=""),
    "json": lambda text: json.dumps(text).replace("/", "\\/").replace(":", "\\u003a").replace("&", "\\u0026"),
    "html": lambda text: html.escape(text).replace(":", "&#58;").replace("/", "&#x2F;"),
    "repr": lambda text: repr(f"'\"\n{text}".encode()),
}

ORDINARY = (
    f"pulled app@sha256:{'ab' * 32} with etag:{'cd' * 32} at commit:{'ef' * 20}",
    "execution {fp:7}:01997b3e-8000-7000-8000-000000000000 at http://host:9090/v1?page=2&q=a%20b",
    "cloned ssh://git@example.org/shop.git for ana@example.org",
    "max_tokens=100 next_page_token=CAESBggBEAEYAQ time_to_first_token=0.42s eos_token=</s> token=if",
    "the bearer of bad news sold Bearer bonds. Authorization: required",
    "invalid password: too short {'password': 'required'} {\"token\": \"This field is required.\"}",
    'connect(password=settings.password, api_key=os.environ["KEY"], key=len)',
    "sort key=name cache_key=user-1234567 idempotency_key=order-12345678",
    "ff_operation_duration_seconds_bucket_of_a_rather_long_name 100% R&amp;D C:\\new\\table",
    "a key as JSON: eyJlIjoiQVFBQiIsImt0eSI6IlJTQSJ9",
    'has_password=true {"has_password": false, "secret": null} if token==expected: password == other',
    "abfss://long-container-name-of-reports@lake.example/a /b?key=reports/2027.csv /b?key=a%2Fb.csv",
    "{'password': ['This password is too short.', 'must have 8 characters']} {'password': ['Zu kurz.']}",
    "fields ('password', 'email') ('password1', 'password2') ['authorization', 'content-type']",
    "--password is required; usage: [--password PASSWORD] --no-password shop --password --verbose",
    'token = await fetch(); api_key = os.environ["KEY"]; secret = config.value; input("Password: ") or "a"',
    "InvalidPassword: nobody knows ana",
    "--token needs --waitpoint; self._token = token",
    "    password: str",
    "unexpected token: identifier",
    "def login(password: str, secret: SecretStr) credentials=Credentials(user) cookies={}",
)

NAMED = (
    '{"password": "…"}', "{'password': ['…']}", "{'password': ('…', '…')}", '{"password" : "…"}',
    "[(b'authorization', b'…')]", "[('Authorization', 'Basic …')]", '[["x-api-key","…"]]',
    "user[password]=…&a=1", "config['password'] = '…'", 'password = "…"', 'password = """…"""',
    "password = …", "password: …", "password: '…'", "'password' => '…'", "login --password … -v",
    "login --password '…'", "['login', '--password', '…']", "password1=…", "credentials=…", "secret_value=…",
    "authorization=…", "authorization=Basic …", "auth=('ana', '…')", "İ SecretAccessKey: …", "/a?key=…",
)  # fmt: skip
"""The notations of a credential with a name. The credential stands in place of the ellipsis."""


def unpacked(text: str) -> str:
    """A body, with what it says in numbers and in base64."""
    lists = re.findall(r"\[(\d+(?:,\d+)+)\]", text)
    numbers = [bytes(int(number) % 256 for number in found.split(",")) for found in lists]
    words = re.findall(r"[A-Za-z0-9+/]{24,}={0,2}", text)
    based = [
        base64.b64decode(word + "=" * (-len(word) % 4)) for word in words if len(word.rstrip("=")) % 4 != 1
    ]
    return text + b" ".join([*numbers, *based]).decode("latin-1")


def found_in(text):
    return [kind for kind, (_, part) in PLANTED.items() if part in text]
