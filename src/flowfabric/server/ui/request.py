"""``PageRequest``: a browser's request, with helpers to run commands, build URLs and render HTML."""

import asyncio
import base64
import inspect
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, cached_property
from typing import Any, Final
from urllib.parse import quote, quote_plus, unquote

import jinja2
import msgspec
from starlette.responses import RedirectResponse, Response

from flowfabric.contracts.base import Command
from flowfabric.contracts.filters import parse_since
from flowfabric.contracts.ids import parse_uuid, short_execution_id
from flowfabric.contracts.reads import ListLanesArgs
from flowfabric.core.instants import shown_duration, shown_time
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.layers import operation_name
from flowfabric.server.parameters import read_form
from flowfabric.server.permissions import roles_for
from flowfabric.server.problems import refused
from flowfabric.server.request import ApiRequest
from flowfabric.server.ui import formats
from flowfabric.server.ui.answerers import answerers
from flowfabric.server.ui.assets import asset_path
from flowfabric.server.ui.held_back_notice import notice_of, sentences
from flowfabric.server.ui.tags import original_of, shown_tags, with_tag
from flowfabric.server.ui.times import zoned, zoned_phrase
from flowfabric.stores.formats import STORE_FORMAT
from flowfabric.util.version import installed_version

FLASH_COOKIE: Final = "flowfabric_said"
FLASH_S: Final = 10
FLASH_CHARS_MAX: Final = 300
LANES_MAX: Final = 100
REPEATABLE: Final = frozenset({"tag"})
"""The query parameters that may be given several times."""
MISSING: Final = (
    "This item was deleted by an admin or after its retention period, is in another namespace, "
    "or never existed."
)
_OWN_ADDRESS: Final = re.compile(r"(?!/)[\w/:-]*(\?[!-~]*)?", re.ASCII)


class FlashMessage(msgspec.Struct, frozen=True):
    """The message that is shown after an action.

    It is passed in a cookie instead of the URL, so that a crafted link cannot inject a message.
    """

    text: str
    undo: str = ""
    """The URL that undoes the action that this message reports."""
    link: str = ""
    """The URL of a page that shows the action's outcome."""


class PageRequest(ApiRequest):
    """A request for a page or an action. Templates receive it as ``request``."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._requested_namespace = self.query("ns")
        self.request_id = None
        """The id embedded in the submitted form, which makes a double submission idempotent."""
        self.now = 0
        """The time at which the request arrived, according to the store's clock."""
        self.form: dict[str, str] = {}
        self._reads: dict[str, asyncio.Future[Any]] = {}
        # The links of a table's rows repeat most of their parameters.
        self._quoted: Callable[[str], str] = cache(quote_plus)

    @property
    def execution_id(self) -> str:
        """The execution id in the path."""
        return self.path_id("execution_id")

    @property
    def form_key(self) -> str | None:
        """The idempotency key that all copies of the submitted form share, or None if it has no id."""
        return self.request_id and f"form:{self.request_id}"

    def query_all(self, name: str) -> list[str]:
        """Return the distinct values of a repeatable query parameter, except empty ones."""
        return list(dict.fromkeys(filter(None, self.http.query_params.getlist(name))))

    def required(self, name: str) -> str:
        """Return a required query parameter, raising a 400 error if it is missing."""
        value = self.query(name)
        if value is None:
            raise refused(400, f"This URL is incomplete: the query parameter {name!r} is missing.")
        return value

    def start_of(self, since: str) -> int:
        """Return the time that a typed duration, date or time stands for."""
        return parse_since(since, self.now)

    async def read_form(self) -> None:
        """Read the URL-encoded body into ``form``."""
        self.form = read_form(self.route.fields, await self.raw_body())
        if "request" in self.form:
            self.request_id = self.form["request"] = parse_uuid(self.form["request"], "request")

    # Commands

    def may(self, operation: str) -> bool:
        """Return whether the user's roles allow an operation. Templates use this to hide buttons."""
        return self.principal.may(roles_for(operation))

    async def execute[R](self, command: Command[R]) -> R:
        """Execute a command, requiring the same roles as the HTTP API."""
        self.principal.require(roles_for(operation_name(type(command))))
        return await super().execute(command)

    async def execute_many[R](self, commands: Sequence[Command[R]]) -> list[R | BaseException]:
        """Execute commands together, and return a result or an exception for each."""
        return await asyncio.gather(*map(self.execute, commands), return_exceptions=True)

    async def read[R](self, command: Command[R | None]) -> R:
        """Execute a read command and return its result, raising a 404 error if the result is None.

        Results are cached for this request, so that all parts of a page, which are read concurrently, show
        the same data.
        """
        key = repr(command)
        if key not in self._reads:
            self._reads[key] = asyncio.ensure_future(self.execute(command))
        outcome: R | None = await self._reads[key]
        if outcome is None:
            raise refused(404, MISSING)
        return outcome

    def act[R](
        self, command: Command[R], flash: FlashMessage | Callable[[R], FlashMessage]
    ) -> Callable[[str], Awaitable[FlashMessage]]:
        """Return a ``Dialog.act`` function that executes ``command`` with the user's reason."""

        async def act(reason: str) -> FlashMessage:
            outcome = await self.execute(msgspec.structs.replace(command, reason=reason))
            return flash if isinstance(flash, FlashMessage) else flash(outcome)

        return act

    def forget_reads(self) -> None:
        """Clear the cache of ``read``. A live stream does this before each check for changes."""
        self._reads.clear()

    async def namespaces(self) -> list[str]:
        """Return the namespaces that the user can choose from."""
        if self.principal.namespace is not None:
            return [self.principal.namespace]
        if not self.may("list_lanes"):
            return []
        lanes = await self.engine.execute(ListLanesArgs(limit=LANES_MAX))
        return sorted({lane.namespace for lane in lanes.details})

    # URLs

    @cached_property
    def root(self) -> str:
        """The overview page's path as the browser sees it, which is also the prefix of all page URLs."""
        return f"{self.prefix}/ui/"

    def asset(self, name: str) -> str:
        """Return the URL of a static file."""
        return self.root + asset_path(name)

    def url(self, path: str = "", /, **query: object) -> str:
        """Return a URL under ``/ui/`` that keeps the selected namespace. Empty parameters are omitted.

        A list of values repeats its parameter.
        """
        encoded = "&".join(
            f"{self._quoted(name)}={self._quoted(str(value))}"
            for name, values in {"ns": self.query("ns"), **query}.items()
            for value in (values if type(values) is list else (values,))
            if value not in (None, "")
        )
        return f"{self.root}{quote(path, safe='/:')}{'?' if encoded else ''}{encoded}"

    def here(self, **changes: object) -> str:
        """Return the URL of the current page, with the given query parameters changed."""
        path = self.http.scope["path"].removeprefix(unquote(self.root))
        query = {name: self.query_all(name) for name in self.http.query_params}
        return self.url(path, **{**query, **changes})

    def execution_url(self, execution_id: str) -> str:
        """Return the URL of an execution's page."""
        return self.url(f"executions/{short_execution_id(execution_id)}")

    @property
    def back(self) -> str:
        """The URL to return to after an action.

        This is the ``back`` query parameter if it points to one of this server's pages, and otherwise the
        overview page.
        """
        back = self.query("back") or ""
        return back if self._is_own(back) else self.url()

    def _is_own(self, address: str) -> bool:
        return address.startswith(self.root) and bool(_OWN_ADDRESS.fullmatch(address.removeprefix(self.root)))

    # Responses

    def render(self, template: str, status: int = 200, /, **context: Any) -> Response:
        """Render a template as a response, showing and then clearing any pending flash message.

        A background refresh of the page neither shows nor clears the message.
        """
        is_refresh = "flowfabric-refresh" in self.http.headers
        flash = None if is_refresh else self._read_flash()
        html = (
            _templates()
            .get_template(f"{template}.html")
            .render(request=self, asset=self.asset, flash=flash, **context)
        )
        response = Response(html.encode(errors="replace"), status, media_type="text/html")
        if flash is not None:
            self.set_cookie(response, FLASH_COOKIE, "", 0)
        return response

    def go_back(self, flash: FlashMessage, address: str | None = None) -> Response:
        """Redirect to ``address`` or to the page that the action was started from, with a flash message."""
        response = RedirectResponse(address or self.back, 303)
        short = msgspec.structs.replace(flash, text=flash.text[:FLASH_CHARS_MAX])
        self.set_cookie(
            response, FLASH_COOKIE, base64.urlsafe_b64encode(msgspec.json.encode(short)).decode(), FLASH_S
        )
        return response

    def set_cookie(self, response: Response, name: str, value: str, seconds: int) -> None:
        """Set an HttpOnly, SameSite=Strict cookie.

        The cookie is marked Secure if the browser uses HTTPS. That is read from the ``Origin`` header if
        present, so that it also works behind a proxy.
        """
        is_tls = self.http.headers.get("origin", self.http.scope["scheme"]).startswith("https")
        response.set_cookie(
            name, value, seconds, path=self.root.rstrip("/"), secure=is_tls, httponly=True, samesite="strict"
        )

    def _read_flash(self) -> FlashMessage | None:
        try:
            cookie = base64.urlsafe_b64decode(self.http.cookies.get(FLASH_COOKIE, ""))
            flash = msgspec.json.decode(cookie, type=FlashMessage)
        except ValueError, msgspec.DecodeError:
            return None
        return (
            flash if all(self._is_own(address) for address in (flash.undo, flash.link) if address) else None
        )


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
    templates.filters.update(functions, short=short_execution_id)
    templates.filters.update(duration=shown_duration, utc=shown_time, zoned=zoned, zoned_phrase=zoned_phrase)
    templates.globals.update(new_id=new_uuid4, SPANS=formats.SPANS, shown_tags=shown_tags, with_tag=with_tag)
    templates.globals.update(original_of=original_of)
    templates.globals.update(VERSION=installed_version(), STORE_FORMAT=STORE_FORMAT)
    templates.filters.update(answerers=answerers, notice=notice_of, sentences=sentences)
    return templates
