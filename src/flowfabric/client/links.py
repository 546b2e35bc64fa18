"""Links that let a person outside the application answer a waitpoint from a browser.

A link is the server's URL with all data in the fragment (after ``#``), which browsers do not send. The token
therefore appears in no request line, log or ``Referer`` header. Merely opening the link does not submit an
answer: the page sends the answer in a request body, and the waitpoint accepts it once.

The link has no signature other than the token. The token is valid for one waitpoint, as long as that
waitpoint is open and the signing key is valid. The question and the choices are only for display: the link's
holder can send any payload, so the handler must validate the answer.
"""

import base64
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from flowfabric.errors import InvalidInput
from flowfabric.settings import variable
from flowfabric.util.addresses import scheme_only
lazy from flowfabric.core.tokens import personal_token

PUBLIC_URL: Final = "FF_PUBLIC_URL"
PAGE: Final = "/w/"
LINK_CHARS_MAX: Final = 8_000
"""The maximum length of a link that email programs and messengers still pass on intact."""


class _Fragment(msgspec.Struct, omit_defaults=True):
    """The data in a link's URL fragment, with short field names to keep the link small."""

    execution_id: str = msgspec.field(name="e")
    waitpoint_id: str = msgspec.field(name="w")
    token: str = msgspec.field(name="t")
    name: str = msgspec.field(default="", name="n")
    question: str = msgspec.field(default="", name="q")
    choices: dict[str, Any] = msgspec.field(default_factory=dict, name="c")
    person: str = msgspec.field(default="", name="p")


def make_link(
    execution_id: str,
    waitpoint_id: str,
    token: str,
    *,
    name: str,
    question: str = "",
    choices: Mapping[str, Any] | None = None,
    public_url: str | None = None,
    person: str | None = None,
) -> str:
    """Build the link that answers a waitpoint. The link contains the token, so treat it as a secret.

    Args:
        execution_id: the id of the waiting execution.
        waitpoint_id: the id of the waitpoint that receives the answer.
        token: the waitpoint's token.
        name: the name of the signal that carries the answer.
        question: the question to show on the link's page.
        choices: the answers to offer, each mapped to the payload that it sends. Without choices, the page
            shows a text field.
        public_url: the server's public URL. Defaults to ``FF_PUBLIC_URL``.
        person: the only name under which the link can answer. The name is covered by the signature.

    Raises:
        InvalidInput: the public URL is missing or invalid, or the link would be too long.
        TypeError: a payload is not JSON-serialisable.
    """
    base = public_url or variable("FF_PUBLIC_URL") or ""
    if not base.startswith(("http://", "https://")):
        raise InvalidInput(
            field="public_url",
            value=repr(scheme_only(base)),
            rule=f"the server's public http(s) URL, given here or in {PUBLIC_URL}",
        )
    content = _Fragment(
        execution_id=execution_id,
        waitpoint_id=waitpoint_id,
        token=token if person is None else personal_token(token, person),
        person=person or "",
        name=name,
        question=question,
        choices=dict(choices or {}),
    )
    fragment = base64.urlsafe_b64encode(msgspec.json.encode(content)).rstrip(b"=").decode()
    link = f"{base.rstrip('/')}{PAGE}#{fragment}"
    if len(link) > LINK_CHARS_MAX:
        raise InvalidInput(field="choices", rule=f"a link of at most {LINK_CHARS_MAX} characters")
    return link
