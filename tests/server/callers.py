"""A caller with one role, who can read every route, page and command."""

import asyncio
import re
from urllib.parse import quote

import httpx
import msgspec

from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app, routing
from flowfabric.server.permissions import roles_for
from flowfabric.server.routes.commands import operations
from flowfabric.server.ui import routing as pages
from tests.support.planted_secrets import unpacked

FLAGS = {"with_input", "with_tracebacks", "with_order", "with_payloads"}


class Caller:
    def __init__(self, engine, role):
        options = ServerOptions(tokens=[entry_for("secret", "somebody", (role,), None)])
        self.role, self.app = role, make_app(Service(engine, options))
        self.client = httpx.AsyncClient(
            transport=httpx.ASGITransport(self._until_first_events),
            base_url="http://localhost",
            headers={"Authorization": "Bearer secret", "Origin": "http://localhost"},
        )

    async def _until_first_events(self, scope, receive, send):
        """Call the app, and end a stream that has no end after its first events."""
        is_live = "live" in scope["path"] or "follow" in scope["path"]
        is_complete = False

        async def sending(message):
            nonlocal is_complete
            await send(message)
            is_complete = message["type"] == "http.response.body" and not message.get("more_body")
            if "live" in scope["path"] and b"data:" in message.get("body", b""):
                call.cancel()

        call = asyncio.create_task(self.app(scope, receive, sending))
        await asyncio.wait([call], timeout=0.5 if is_live else None)
        call.cancel()
        await asyncio.wait([call])
        if not is_complete:
            await send({"type": "http.response.body"})

    async def read_everything(self, execution_ids):
        """Return the text that each route and each command gives this role."""
        await self.client.post("/ui/sign-in", data={"token": "secret"})
        seen = {}
        for execution_id in execution_ids:
            known = {"execution_id": execution_id, "attempt_index": 0, "namespace": "default"}
            for route in (*routing.ROUTES, *pages.ROUTES):
                if route.method == "GET" and route.roles & {Role.READ, self.role}:
                    path = re.sub(r"\{(\w+).*?\}", lambda name: quote(str(known.get(name[1], 0))), route.path)  # noqa: B023
                    query = dict.fromkeys(FLAGS & route.query.keys(), "true")
                    if "after" in route.query and "live" in path:
                        query["after"] = "start"
                    if path not in seen:
                        seen[path] = await self.client.get(path, params=query)
            for name, kind in operations().items():
                fields = msgspec.structs.fields(kind)
                body = {one.name: known[one.name] for one in fields if one.name in known and one.required}
                body |= {one.name: True for one in fields if one.name in FLAGS}
                if Role.READ in roles_for(name) and (key := f"{name} {body}") not in seen:
                    seen[key] = await self.client.post(f"/v1/commands/{name}", json=body)
        assert [key for key, answer in seen.items() if answer.status_code in (401, 403, 500)] == []
        return {key: unpacked(answer.text) for key, answer in seen.items()}
