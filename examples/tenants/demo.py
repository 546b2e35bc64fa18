"""One tenant uploads 5,000 documents and two others three each, which do not wait for the 5,000.

The provider's minute lasts four seconds here. Set MINUTE_S=60 for a real one, or DOCUMENTS for fewer uploads.
"""

import asyncio
import os
import threading

os.environ.setdefault("MINUTE_S", "4")

import httpx
from provider import Provider
from service import LIMITS, MINUTE_S, TENANTS, app, ff

DOCUMENTS = int(os.environ.get("DOCUMENTS", "5000"))


def browser(user: str) -> httpx.AsyncClient:
    return httpx.AsyncClient(
        transport=httpx.ASGITransport(app), base_url="http://app", headers={"User": user}
    )


async def upload(user: str, count: int) -> list[str]:
    texts = [f"Report {number}." + " Sales rose." * 10 for number in range(1, count + 1)]
    async with browser(user) as client:
        documents = (await client.post("/documents", json=texts)).raise_for_status().json()
    print(f"{user} uploads {count} documents for {TENANTS[user]}")
    return documents


async def show_place(user: str, document: str) -> None:
    async with browser(user) as client:
        status = (await client.get(f"/documents/{document}")).raise_for_status().json()
    print(f"{user}'s last document: {status}")


async def review(user: str, documents: list[str]) -> None:
    """Wait until all the documents are summarised, and approve them."""
    async with browser(user) as client:
        while not (await client.get("/reviews")).json().keys() >= set(documents):
            await asyncio.sleep(0.2)
        for document in documents:
            (await client.post(f"/documents/{document}/review", json={"approved": True})).raise_for_status()
            await ff.run(document).result()


async def main(provider: Provider) -> None:
    print(f"The provider at {provider.url} allows {LIMITS} in {MINUTE_S:g} seconds")
    async with app.router.lifespan_context(app):
        uploads = {"ada": await upload("ada", DOCUMENTS)}
        while not provider.peak_requests:
            await asyncio.sleep(0.1)
        uploads |= {user: await upload(user, 3) for user in ("bob", "cleo")}
        for user, documents in uploads.items():
            await show_place(user, documents[-1])

        for user in ("bob", "cleo"):
            await review(user, uploads[user])
        async with browser("ada") as client:
            print(
                f"Meanwhile, {len((await client.get('/reviews')).json())} of ada's documents are summarised"
            )

    print(f"The provider saw at most {provider.peak_requests} requests and {provider.peak_tokens} tokens")
    print(f"It refused {provider.refused} requests")
    async with ff:  # so that the next demo starts without a backlog
        print(f"Cancelled {await ff.runs(kind='summarise', tenant='acme').cancel()} unfinished runs")


if __name__ == "__main__":
    with Provider(**LIMITS, window_s=MINUTE_S) as provider:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        os.environ.update(OPENAI_BASE_URL=provider.url, OPENAI_API_KEY="unused")
        asyncio.run(main(provider))
        provider.shutdown()
