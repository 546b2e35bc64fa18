"""One request of a browser: who asks, the commands that it may run, and the HTML that it gets."""

from __future__ import annotations

import base64
import inspect
import re
from collections.abc import Awaitable, Callable
from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import quote, unquote, urlencode

import jinja2
import msgspec
from starlette.responses import RedirectResponse, Response

from flowfabric.contracts.ids import parse_uuid, short_execution_id
from flowfabric.contracts.reads import ListLanesArgs
from flowfabric.core.instants import shown_time
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.layers import operation_name
from flowfabric.server.parameters import read_form
from flowfabric.server.permissions import roles_for
from flowfabric.server.problems import refused
from flowfabric.server.request import Call
from flowfabric.server.ui import formats
from flowfabric.server.ui.assets import asset_path, compressed

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command

R = TypeVar("R")

SAID_COOKIE: Final = "flowfabric_said"
SAID_S: Final = 10
SAID_CHARS_MAX: Final = 300
LANES_MAX: Final = 100
_OWN_ADDRESS: Final = re.compile(r"(?!/)[\w/:-]*(\?[!-~]*)?", re.ASCII)


class Said(msgspec.Struct, frozen=True):
    """What an action has done. It reaches the next page in a cookie, so no link can make a page say it."""

    text: str
    undo: str = ""
    """The address of the opposite action."""
    link: str = ""
    """The address at which the outcome can be seen."""


class Visit(Call):
    """A request for a page or an action. Templates know it as ``visit``."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._namespace_named = self.query("ns")
        self.request_id = None
        """The id that a form was rendered with, so that sending it twice acts once."""
        self.now = 0
        """The store's clock when the request came."""
        self.form: dict[str, str] = {}
        self._reads: dict[str, Any] = {}

    @property
    def execution_id(self) -> str:
        """The execution that the path names."""
        return self.path_id("execution_id")

    def required(self, name: str) -> str:
        """A query parameter that has to be there."""
        value = self.query(name)
        if value is None:
            raise refused(400, f"This URL is incomplete: {name}= is missing.")
        return value

    async def read_form(self) -> None:
        """Read the URL-encoded body into ``form``."""
        self.form = read_form(self.route.fields, await self.raw_body())
        if "request" in self.form:
            self.request_id = self.form["request"] = parse_uuid(self.form["request"], "request")

    # Commands

    def may(self, operation: str) -> bool:
        """Whether the visitor has a role for an operation. It decides which buttons there are."""
        return self.principal.may(roles_for(operation))

    async def execute(self, command: Command[R]) -> R:
        """Carry out a command, with the roles that it needs over the API."""
        self.principal.require(roles_for(operation_name(type(command))))
        return await super().execute(command)

    async def read(self, command: Command[R | None]) -> R:
        """Read something that has to exist. It is read once, so all parts of a page agree on it."""
        key = repr(command)
        if key not in self._reads:
            self._reads[key] = await self.execute(command)
        found: R | None = self._reads[key]
        if found is None:
            raise refused(
                404, "This item is in another namespace, was deleted after its retention, or never existed."
            )
        return found

    def act(self, command: Command[R], said: Said | Callable[[R], Said]) -> Callable[[str], Awaitable[Said]]:
        """The usual act of a dialog: carry out a command with the reason given, and say what came of it."""

        async def act(reason: str) -> Said:
            outcome = await self.execute(msgspec.structs.replace(command, reason=reason))
            return said if isinstance(said, Said) else said(outcome)

        return act

    def forget_reads(self) -> None:
        """Let ``read`` ask again. A stream does so each time it compares."""
        self._reads.clear()

    async def namespaces(self) -> list[str]:
        """The namespaces that the visitor can choose from."""
        if self.principal.namespace is not None:
            return [self.principal.namespace]
        if not self.may("list_lanes"):
            return []
        lanes = await self.engine.execute(ListLanesArgs(limit=LANES_MAX))
        return sorted({lane.namespace for lane in lanes.details})

    # Addresses

    @property
    def root(self) -> str:
        """The address of the overview as the browser knows it, which all our addresses begin with."""
        return f"{self.prefix}/ui/"

    def asset(self, name: str) -> str:
        """The address of a style, a script or a picture."""
        return self.root + asset_path(name)

    def url(self, path: str = "", /, **query: object) -> str:
        """An address below ``/ui/`` that keeps the namespace. Empty parameters are left out."""
        given = {
            name: value
            for name, value in {"ns": self.query("ns"), **query}.items()
            if value not in (None, "")
        }
        return f"{self.root}{quote(path, safe='/:')}{'?' if given else ''}{urlencode(given)}"

    def here(self, **changes: object) -> str:
        """The address of this page, with some parameters changed."""
        path = self.request.scope["path"].removeprefix(unquote(self.root))
        return self.url(path, **{**self.request.query_params, **changes})

    def execution_url(self, execution_id: str) -> str:
        """The address of an execution."""
        return self.url(f"executions/{short_execution_id(execution_id)}")

    @property
    def back(self) -> str:
        """Where the visitor came from. It is always one of our pages."""
        back = self.query("back") or ""
        return back if self._is_own(back) else self.url()

    def _is_own(self, address: str) -> bool:
        return address.startswith(self.root) and bool(_OWN_ADDRESS.fullmatch(address.removeprefix(self.root)))

    # Answers

    def render(self, template: str, status: int = 200, /, **context: Any) -> Response:
        """A page. It shows what the action before it has said, unless it is a refresh of another tab."""
        is_refresh = "flowfabric-refresh" in self.request.headers
        said = None if is_refresh else self._read_said()
        html = (
            _templates()
            .get_template(f"{template}.html")
            .render(visit=self, asset=self.asset, said=said, **context)
        )
        response = compressed(self.request, html.encode(errors="replace"), "text/html", status)
        if said is not None:
            self.set_cookie(response, SAID_COOKIE, "", 0)
        return response

    def go_back(self, said: Said) -> Response:
        """Lead back to the page that an action was started from."""
        response = RedirectResponse(self.back, 303)
        short = msgspec.structs.replace(said, text=said.text[:SAID_CHARS_MAX])
        self.set_cookie(
            response, SAID_COOKIE, base64.urlsafe_b64encode(msgspec.json.encode(short)).decode(), SAID_S
        )
        return response

    def set_cookie(self, response: Response, name: str, value: str, seconds: int) -> None:
        """Set a cookie that no script reads and no other site sends. Behind a proxy, ``Origin`` shows TLS."""
        is_tls = self.request.headers.get("origin", self.request.scope["scheme"]).startswith("https")
        response.set_cookie(
            name, value, seconds, path=self.root.rstrip("/"), secure=is_tls, httponly=True, samesite="strict"
        )

    def _read_said(self) -> Said | None:
        try:
            cookie = base64.urlsafe_b64decode(self.request.cookies.get(SAID_COOKIE, ""))
            said = msgspec.json.decode(cookie, type=Said)
        except (ValueError, msgspec.DecodeError):
            return None
        return said if all(self._is_own(address) for address in (said.undo, said.link) if address) else None


@cache
def _templates() -> jinja2.Environment:
    templates = jinja2.Environment(
        loader=jinja2.PackageLoader("flowfabric.server.ui"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    functions = inspect.getmembers(formats, inspect.isfunction)
    templates.filters.update(functions, utc=shown_time, short=short_execution_id)
    templates.globals.update(new_id=new_uuid4, SPANS=formats.SPANS)
    return templates
