"""A shop with real handlers, and work in every state for the page to show."""

import asyncio
import logging
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from urllib.parse import quote

import msgspec

from flowfabric import Cron, Flow, FlowFabric, Retry, Task
from flowfabric.contracts.bulk import ListBulksArgs
from flowfabric.contracts.ids import budget_id_of, short_execution_id
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.core.commands import AddKindTalliesArgs
from flowfabric.core.histograms import observe
from flowfabric.core.records import KindTally
from flowfabric.engine.tallies import HOUR_MS
from flowfabric.errors import FlowFabricError

LISTS = {"overview": "/ui/"} | {
    name: f"/ui/{name}"
    for name in ("executions", "inbox", "flows", "kinds", "schedules", "lanes", "locks", "budgets", "log")
}
CUSTOMERS = ("ada", "bo", "chen", "dara", "emil", "femi")
MARKUP = "\"'><img src=x id=injected><script>x()</script>"

log = logging.getLogger(__name__)
log.setLevel(logging.INFO)


class Refund(msgspec.Struct):
    approved: bool
    cents: int = 0
    method: Literal["card", "voucher"] = "card"
    comment: str = ""


class Purchase(msgspec.Struct):
    customer: str
    quantity: Annotated[int, msgspec.Meta(ge=1, le=99, description="The number of lamps.")]
    price: Decimal
    deliver_on: date
    carrier: Literal["road", "air"] = "road"
    gift: bool = False
    call_at: datetime | None = None
    discount: int | None = 5
    greeting: str = "\n Dear customer,\nthank you. "
    serial: int = 2**70 + 1
    extras: list[str] = []


class Payment(msgspec.Struct):
    amount: Decimal
    reference: Annotated[str, msgspec.Meta(min_length=4)]


class Parcel(msgspec.Struct):
    order: int
    zip: str
    express: bool = False


PURCHASE = Purchase("Ada", 2, Decimal("19.90"), date(2027, 1, 2))


def order(number: int) -> dict:
    return {"order": number, "customer": CUSTOMERS[number % 6], "cents": number * 7919 % 50_000}


def address_of(run) -> str:
    return f"/ui/executions/{short_execution_id(run.execution_id)}"


async def reach(run, state: str):
    async with asyncio.timeout(60):
        while await run.state() != state:
            await asyncio.sleep(0.02)
    return run


class Shop:
    def __init__(self, ff: FlowFabric) -> None:
        self.ff = ff
        self.is_broken = True
        self.rendered = 0
        self.words: asyncio.Queue[str] = asyncio.Queue()
        """What `write_reply` emits; an empty one ends it."""
        self.pace_s = 0.002
        ff.handler(lane="mail")(self.send_invoice)
        ff.handler(signals={"paid": Payment, "packed": bool})(self.purchase)
        ff.handler(retries=5)(self.sync_stock)
        ff.handler(name=MARKUP, lane=MARKUP)(self.markup)
        for handler in (
            self.refund,
            self.publish,
            self.choose_carrier,
            self.write_reply,
            self.fulfil,
            self.pack,
            self.ship_all,
            self.ship,
            self.add_to_cart,
        ):
            ff.handler(handler)
        for name in ("download", "import_part", "import_prices", "check_prices", "merge", "warm_cache"):
            ff.handler(name=name, lane="catalogue")(self.catalogue)

    async def work(self, effort: int, result=None):
        await asyncio.sleep(effort * self.pace_s)
        return result

    async def send_invoice(self, task: Task, order: dict) -> str:
        async def render():
            self.rendered += 1
            return await self.work(5, {"pages": 2, "bytes": 48_113})

        async def send():
            await self.work(2)
            if order["order"] % 100 == 0:
                raise LookupError(f"550 no such mailbox: {order['customer']}@example.com")
            if self.is_broken and order["order"] % 2:
                raise TimeoutError(f"the mail server did not accept invoice {order['order']} in time")

        await task.step("load order", self.work, 1, order)
        await task.step("render", render)
        await task.step("send", send)
        return "sent"

    async def purchase(self, task: Task, purchase: Purchase) -> tuple[Purchase, Payment]:
        """Take an order, and wait for its payment."""
        return purchase, (await task.wait_for_signal("paid", payload_type=Payment)).payload

    async def sync_stock(self, task: Task) -> None:
        raise Retry("the warehouse answered 503", after=timedelta(hours=1))

    async def refund(self, task: Task, order: dict) -> list:
        decision = await task.wait_for_approval(
            question=f"Refund {order['cents'] / 100:.2f} € for order {order['order']}?",
            of=["ana", "ben", "cleo"],
            quorum=2,
            payload_type=Refund,
            timeout=timedelta(minutes=90),
        )
        return [answer.payload for answer in decision.answers]

    async def publish(self, task: Task) -> bool:
        return (
            await task.wait_for_approval(question="Publish the new catalogue?", timeout=timedelta(days=3))
        ).approved

    async def choose_carrier(self, task: Task, order: dict) -> str:
        choices = {"By road": "road", "By air": "air"}
        return (
            await task.wait_for_signal("carrier", question="How shall it travel?", choices=choices)
        ).payload

    async def write_reply(self, task: Task, ticket: dict) -> None:
        async def draft():
            async with task.reserve("support", tokens=40_000):
                while word := await self.words.get():
                    await task.emit("token", word)

        await task.step("read ticket", self.work, 3, {"language": "en"})
        await task.note(phase="drafting")
        await task.progress(60, "Drafting the reply")
        await task.step("draft", draft)

    async def fulfil(self, task: Task, order: dict) -> list:
        async def ask(carrier: str, effort: int):
            return await task.step(f"ask {carrier}", self.work, effort, {"cents": effort * 90})

        await task.step("reserve stock", self.work, 4, {"shelf": "B7"})
        await task.gather(ask("road", 6), ask("air", 10))
        await task.sleep(0.05)
        return await task.map(self.ff.handlers["pack"], [0, 1, 0])

    async def pack(self, task: Task, inner: int) -> str:
        await task.report_usage("support", tokens=80_000, cents=120)
        return await task.call("pack", inner - 1) if inner else await self.work(3, "packed")

    async def ship_all(self, task: Task, orders: list[dict]) -> None:
        await task.set_tags({"tour": "north"})
        await task.step("plan tour", self.work, 8, {"stops": len(orders)})
        log.info("planned a tour with %d stops", len(orders))
        for one in orders:
            try:
                await task.call("ship", one)
            except FlowFabricError:
                log.exception("could not ship order %d", one["order"])
        await task.step("print labels", log.warning, "the printer is low on paper")

    async def ship(self, task: Task, parcel: Parcel) -> str:
        if not parcel.zip.isdigit():
            raise ValueError(f"no such postcode: {parcel.zip}")
        await task.report_usage("support", cents=7)
        return parcel.zip

    async def add_to_cart(self, task: Task, item: str) -> None:
        if item == "crate":
            await task.wait_for_signal("in stock")
        await task.set_state([*(await task.state(list[str]) or []), item])

    async def catalogue(self, task: Task, price: str | None) -> float:
        return float(price) if price and self.is_broken else 0.0

    async def markup(self, task: Task, given: dict) -> None:
        await task.step(MARKUP, str, MARKUP)
        await task.emit(MARKUP, MARKUP)
        await task.note(text=MARKUP)
        await task.set_tags({MARKUP: MARKUP})
        await task.report_usage("support", **{MARKUP: 1})
        await task.step(
            f"log {MARKUP}", logging.getLogger(f"{__name__}.{MARKUP}").error, f"{MARKUP}\n{MARKUP}"
        )
        await task.progress(1, MARKUP)
        if given["asks"]:
            await task.wait_for_signal(MARKUP, question=MARKUP, choices={MARKUP: 1})
        raise ValueError(MARKUP)

    # Work

    async def invoices(self, *numbers: int):
        """Odd numbers fail while the shop is broken, and hundreds always do."""
        runs = [
            await self.ff.submit("send_invoice", order(number), tags={"order.id": str(number)})
            for number in numbers
        ]
        for run in runs:
            await run.wait()
        return runs

    async def question(self, kind: str = "publish"):
        return await reach(
            await self.ff.submit(kind, None if kind == "publish" else order(73104)), "suspended"
        )

    async def unpaid(self):
        return await reach(await self.ff.submit("purchase", PURCHASE), "suspended")

    async def budget(self):
        limits = {"hard": {"tokens": 500_000, "cents": 2_000}, "soft": {"tokens": 300_000}}
        return await self.ff.create_budget(
            "support", on_hard_limit="pause", reset_every=timedelta(days=1), **limits
        )

    async def reply(self):
        await self.budget()
        return await reach(
            await self.ff.submit("write_reply", {"ticket": 881, "subject": "Where is my lamp?"}), "active"
        )

    async def tour(self):
        """The last of its three children fails."""
        await self.budget()
        parcels = [{"order": number, "zip": code} for number, code in enumerate(("10115", "20095", "8O331"))]
        run = await self.ff.submit("ship_all", parcels, idempotency_key="tour-17", tags={"customer": "acme"})
        return await reach(run, "completed")

    async def cart(self, lock: str = "cart/7", first: str = "lamp"):
        """Return the holder of a lock that has a state and two waiting runs."""
        await (await self.ff.submit("add_to_cart", first, lock=lock)).wait()
        holder = await reach(await self.ff.submit("add_to_cart", "crate", lock=lock), "suspended")
        for item in ("chair", first):
            await self.ff.submit("add_to_cart", item, lock=lock)
        return holder

    async def history(self) -> None:
        """Record statistics in which `send_invoice` got slower and `import_prices` fails more often."""
        now = (await self.ff.engine.execute(ServerTimeArgs())).now_ms
        periods = {
            30: (("send_invoice", 1_480, 2, 400), ("import_prices", 310, 0, 90), ("pack", 920, 0, 35)),
            2: (("send_invoice", 1_530, 3, 2_600), ("import_prices", 270, 41, 95), ("pack", 904, 0, 33)),
        }
        for hours_ago, rows in periods.items():
            kinds = tuple(KindTally(kind, completed=done, failed=failed) for kind, done, failed, _ in rows)
            for counts, (*_, running_ms) in zip(kinds, rows, strict=True):
                for number in range(100):
                    observe(counts.waiting, 20 + number)
                    observe(counts.running, running_ms * (50 + number) // 100)
            hour_at = (now // HOUR_MS - hours_ago) * HOUR_MS
            await self.ff.engine.execute(
                AddKindTalliesArgs(namespace="shop", hour_at=hour_at, writer="history", number=1, kinds=kinds)
            )

    async def flow(self):
        flow = Flow("import_catalogue")
        first = flow.add("download")
        parts = [flow.add("import_part", after=[first], name=f"part {number}") for number in range(22)]
        prices = [flow.add("import_prices", price, after=[first]) for price in ("12,5O", "3.20", "n/a")]
        flow.add("check_prices", after=prices)
        published = flow.add("publish", after=[flow.add("merge", after=parts)])
        for _ in range(3):
            flow.add("warm_cache", after=[published])
        run = await self.ff.submit_flow(flow)
        await reach(run.member(published), "suspended")
        return run

    async def schedule(self, name: str = "close books"):
        return await self.ff.create_schedule(name, Cron("30 2 1 * *", tz="Europe/Berlin"), "merge")

    async def overrides(self) -> None:
        """Override a setting of the budget, of a quota and of the schedule."""
        await (await self.budget()).change_limits(hard={"cents": 3_000}, reason="busy week")
        quota = await self.ff.create_quota("mail", max_requests=100, max_concurrent=4)
        await quota.change_limits(max_concurrent=1, reason="the provider is slow")
        await (await self.schedule()).change(Cron("30 2 2 * *", tz="Europe/Berlin"), "late invoices")

    async def everything(self) -> dict[str, str]:
        """Fill every page, and return their addresses by name."""
        failed, *_ = await self.invoices(*range(73097, 73108))
        refund = await self.question("refund")
        await refund.approve(by="ben", cents=1_200, comment="It arrived broken.")
        await self.question("choose_carrier")
        reply = await self.reply()
        self.words.put_nowait("Your lamp left our warehouse on Monday, and should reach you")
        parent = await reach(await self.ff.submit("fulfil", order(73110)), "completed")
        retrying = await reach(await self.ff.submit("sync_stock"), "delayed")
        await self.ff.submit_many("transcribe_call", [{"call": number} for number in range(4)], lane="audio")
        flow = await self.flow()
        await (await self.schedule()).trigger()
        await self.overrides()
        await self.ff.submit("send_newsletter")
        await self.ff.runs(kind="send_newsletter").cancel("sent by mistake")
        [bulk] = (await self.ff.engine.execute(ListBulksArgs())).bulks
        tour = address_of(await self.tour())
        await self.history()
        await self.cart()
        return {
            **LISTS,
            "lock": "/ui/locks?name=cart/7",
            "log-of-run": f"/ui/log?execution={short_execution_id(refund.execution_id)}",
            "kind": "/ui/kinds?kind=import_prices&since=1w",
            "search-empty": "/ui/executions?reason=4711&since=1h30m",
            "executions-tagged": "/ui/executions?tag=customer%3Dacme&tag=tour%3Dnorth",
            "execution-family": tour,
            "steps": f"{tour}/steps",
            "logs": f"{tour}/logs",
            "costs": "/ui/costs?state=completed&by=customer",
            "executions-failed": "/ui/executions?state=failed&reason=mail",
            "execution-failed": address_of(failed),
            "execution-running": address_of(reply),
            "execution-retrying": address_of(retrying),
            "execution-suspended": address_of(refund),
            "execution-unpaid": address_of(await self.unpaid()),
            "execution-tree": address_of(parent),
            "flow": f"/ui/flows/{flow.flow_id}",
            "schedule": "/ui/schedule?ns=shop&name=close+books",
            "budgets": f"/ui/budgets?top={budget_id_of('shop', 'support')}",
            "lanes": "/ui/lanes?versions=1",
            "bulk": f"/ui/bulk/{bulk.bulk_id}",
        }

    async def everything_with_markup(self) -> list[str]:
        """Put markup into every field that users fill, and return the addresses that show it."""
        await self.budget()
        runs = [
            await reach(
                await self.ff.submit(
                    MARKUP,
                    {MARKUP: MARKUP, "asks": asks},
                    tags={"a.b": MARKUP},
                    idempotency_key=f"{asks}{MARKUP}",
                ),
                state,
            )
            for asks, state in ((True, "suspended"), (False, "failed"))
        ]
        await self.ff.pause_lane(MARKUP, reason=MARKUP)
        flow = Flow(MARKUP)
        flow.add(MARKUP, {}, name=MARKUP)
        flow_run = await self.ff.submit_flow(flow)
        budget = await self.ff.create_budget(MARKUP, hard={"tokens": 1})
        await budget.change_limits(hard={MARKUP: 2}, reason=MARKUP)
        await self.ff.create_quota(MARKUP)
        await (await self.schedule(MARKUP)).pause(MARKUP)
        await self.cart(MARKUP, MARKUP)
        await self.ff.submit("absent", tags={"c.d": MARKUP})
        await self.ff.runs(tags={"c.d": MARKUP}).cancel(MARKUP)
        await self.ff.engine.tallies.save()
        return [
            *LISTS.values(),
            *(f"{address_of(runs[1])}/{page}" for page in ("steps", "logs", "replay")),
            f"/ui/locks?name={quote(MARKUP)}",
            f"/ui/locks?name=unused{quote(MARKUP)}",
            f"/ui/kinds?kind={quote(MARKUP)}",
            f"/ui/executions?tag={quote(f'a.b={MARKUP}')}",
            "/ui/costs",
            f"/ui/costs?by={quote(MARKUP)}",
            *map(address_of, runs),
            f"/ui/flows/{flow_run.flow_id}?box=0",
            f"/ui/schedule?ns=shop&name={quote(MARKUP)}",
            f"/ui/executions?reason={quote(MARKUP)}",
            f"/ui/replay?state=failed&back={quote(MARKUP)}",
        ]
