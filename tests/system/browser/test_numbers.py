"""Numbers typed with real keys, in browsers whose interface is English or German."""

import asyncio
import os
import re
from decimal import Decimal
from typing import Annotated

import msgspec
import pydantic
import pytest
import pytest_asyncio
from playwright.async_api import expect

from flowfabric import FlowFabric, Task
from tests.server.shop import address_of, reach
from tests.support.json_numbers import NUMBERS
from tests.system.browser.chromium import FLAGS, find_chromium
from tests.system.browser.site import PHONE, PICTURES, button, confirm, stop_clock

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

NARROW = {**PHONE, "width": 360}
REQUIRED = {"en-US": "fill out this field", "de": "dieses Feld"}
"""Part of a message that the browser words in its interface language."""


class Refund(pydantic.BaseModel):
    approved: bool
    amount: Annotated[Decimal, pydantic.Field(ge=0)]


class Order(msgspec.Struct):
    number: int
    price: Decimal = Decimal("1.250")


@pytest_asyncio.fixture(scope="module", loop_scope="session", params=list(REQUIRED))
async def browser(browser, request):
    """A Chromium with the interface language, which decides how its number controls read separators."""
    language = request.param
    async with await browser.browser_type.launch(
        executable_path=find_chromium(),
        args=[*FLAGS, f"--lang={language}"],
        env={**os.environ, "LANGUAGE": language.replace("-", "_")},
    ) as launched:
        page = await launched.new_page()
        await page.set_content("<input required>")
        message = await page.locator("input").evaluate("input => input.validationMessage")
        assert REQUIRED[language] in message, (
            "Chromium lacks its translations: `apt-get install chromium-l10n`"
        )
        await page.close()
        yield launched


@pytest_asyncio.fixture(loop_scope="session")
async def app(site, monkeypatch):
    """An app whose handlers return the numbers that they got, and a queue of its approval requests."""
    monkeypatch.setenv("FF_PUBLIC_URL", site.address)
    ff, requests = FlowFabric(site.shop.ff.url, namespace="numbers"), asyncio.Queue()

    @ff.handler
    async def refund(task: Task) -> str:
        decision = await task.wait_for_approval(
            question="Refund order 4711?", of=["ana"], payload_type=Refund, notify=requests.put
        )
        return str(decision.answers[0].payload.amount)

    @ff.handler
    async def order(order: Order) -> str:
        return f"{order.number} {order.price}"

    @ff.handler
    async def invoice(task: Task, has_choices: bool) -> list[str]:
        asked = {"question": "Paid?", "choices": {"Yes": msgspec.Raw(NUMBERS)}} if has_choices else {}
        signal = await task.wait_for_signal("paid", payload_type=list[Decimal], **asked)
        return list(map(str, signal.payload))

    @ff.handler
    async def tip(task: Task) -> str:
        return str((await task.wait_for_signal("tip", payload_type=Decimal)).payload)

    @ff.handler
    async def ship(order: int, carrier: str = "DHL", fee: Decimal = Decimal(0), insured: bool = True) -> str:
        return f"{order} {carrier} {fee} {insured}"

    async with ff, ff.worker():
        yield ff, requests


async def type_into(field, text):
    """Replace a field's text with key presses, and then turn the mouse wheel over the focused field."""
    await field.click()
    await field.press("ControlOrMeta+a")
    await field.press_sequentially(text)
    # Chromium changes a number control only if something listens to the wheel.
    await field.evaluate("field => field.addEventListener('wheel', () => {}, {passive: false})")
    await field.page.mouse.wheel(0, 120)
    await field.press("ArrowDown")
    await expect(field).to_have_value(text)


async def expect_refusal(field, message, console):
    await expect(field).to_have_accessible_description(re.compile(re.escape(message)))
    await expect(field).to_be_focused()
    # Chromium logs every response with the status 400.
    console[:] = [line for line in console if "status of 400" not in line]


async def photograph(page, name):
    assert await page.evaluate("document.documentElement.scrollWidth") == NARROW["width"]
    await page.screenshot(path=PICTURES / f"amount-{name}.png")


@pytest.mark.parametrize("way", ["inbox", "link"])
async def test_an_amount_is_approved_on_a_phone(app, open_page, console, way):
    ff, requests = app
    run = await ff.submit("refund")
    link = (await requests.get()).link
    page = await open_page("/ui/inbox", viewport=NARROW, is_mobile=True, has_touch=True)
    if way == "link":
        await page.goto(link)
    amount = page.get_by_label("Amount")
    await photograph(page, f"{way}-1")
    await type_into(amount, "1.250")
    await button(page, "Approve").tap()
    await expect_refusal(amount, "write 1250 if the separator marks thousands, or 1.25 if", console)
    await photograph(page, f"{way}-2")
    await type_into(amount, "4.50")
    await button(page, "Approve").tap()
    await photograph(page, f"{way}-3")
    await expect(page.get_by_text("Recorded: Amount 4.50")).to_be_in_viewport()
    await photograph(page, f"{way}-4")
    assert await run.result() == "4.50"


async def test_a_run_is_started_and_replayed_with_the_typed_numbers(app, open_page, console):
    ff, _ = app
    page = await open_page("/ui/start?kind=order&ns=numbers")
    await type_into(page.get_by_label("Number"), "4.711")
    await button(page, "Start").click()
    await expect_refusal(page.get_by_label("Number"), "without separators", console)
    await type_into(page.get_by_label("Number"), "4711")
    await button(page, "Start").click()
    await expect(page.locator("#input")).to_contain_text("4711")
    [run] = [ff.run(row.execution_id) async for row in ff.runs()]
    assert await run.result() == "4711 1.250"

    await page.goto(f"{address_of(run)}/replay")
    await type_into(page.get_by_label("Price"), "-1250.00")
    await confirm(page, "Replay")
    await expect(page.locator("#flash")).to_contain_text("with the new input")
    assert await run.result() == "4711 -1250.00"


async def test_a_signal_is_sent_with_decimals_without_scripts(app, open_page):
    run = await reach(await app[0].submit("tip"), "suspended")
    page = await open_page(f"{address_of(run)}/signal?name=tip", java_script_enabled=False)
    await page.get_by_label("Payload").click()
    await page.get_by_label("Payload").press_sequentially("4.50")
    await page.keyboard.press("Enter")
    assert await run.result() == "4.50"


@pytest.mark.parametrize("subject", ["budget", "quota"])
async def test_a_limit_of_two_thousand_does_not_become_two(open_page, shop, console, subject):
    budget = await shop.ff.create_budget("llm", hard={"tokens": 5})
    quota = await shop.ff.create_quota("mail", max_concurrent=5)
    path = {"budget": f"budgets/{budget.budget_id}", "quota": f"quotas/{quota.quota_policy_id}"}[subject]
    page = await open_page(f"/ui/{path}/limits")
    field = page.locator("[inputmode=numeric]").first
    await type_into(field, "2.000")
    await confirm(page, "Change the limits")
    await expect(page.get_by_role("alert")).to_contain_text("without separators")
    console[:] = [line for line in console if "status of 400" not in line]
    await type_into(field, "2000")
    await button(page, "Change the limits").click()
    await expect(page.locator("#flash")).to_contain_text("Changed")
    limits = (await budget.status()).hard_limits["tokens"], (await quota.limits()).max_concurrent
    assert limits == {"budget": (2_000, 5), "quota": (5, 2_000)}[subject]


@pytest.mark.parametrize("has_choices", [False, True], ids=["of the link", "of the question"])
async def test_a_choice_is_sent_with_all_its_digits(app, browser, has_choices):
    run = await reach(await app[0].submit("invoice", has_choices), "suspended")
    choices = None if has_choices else {'No, "}]:': {"a": [1]}, "Yes": msgspec.Raw(NUMBERS)}
    async with await browser.new_context() as context:
        page = await context.new_page()
        await page.goto(await run.waitpoint_link("paid", choices=choices))
        await expect(page.get_by_role("button")).to_have_text(list(choices or ["Yes"]))
        await page.get_by_label("Your name").fill("ada")
        await button(page, "Yes").click()
        assert await run.result() == list(map(str, msgspec.json.decode(NUMBERS, type=list[Decimal])))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1.250", "write 1250 if"),
        ("4,50", "decimal point"),
        ("1.250,00", "decimal point"),
        ("-1", "at least 0"),
    ],
)
async def test_an_invalid_amount_is_refused_before_the_time_to_undo_is_over(
    app, open_page, console, text, message
):
    ff, requests = app
    await ff.submit("refund")
    await requests.get()
    page = await open_page("/ui/inbox")
    await stop_clock(page)
    await type_into(page.get_by_label("Amount"), text)
    await button(page, "Approve").click()
    await expect_refusal(page.get_by_label("Amount"), message, console)


async def test_checking_an_amount_does_not_send_it(app, open_page):
    ff, requests = app
    await ff.submit("refund")
    await requests.get()
    page = await open_page("/ui/inbox")
    await stop_clock(page)
    await type_into(page.get_by_label("Amount"), "4.50")
    async with page.expect_response(lambda response: response.request.method == "POST") as checked:
        await button(page, "Approve").click()
    assert (await checked.value).status == 204
    await button(page, "Undo").click()
    await page.reload()
    await expect(button(page, "Approve")).to_be_visible()


@pytest.mark.parametrize(
    ("kind", "first", "second", "result"),
    [("ship", "Order", "Fee", "7 DHL 1250.50 True"), ("order", "Number", "Price", "7 1250.50")],
)
async def test_typing_replaces_a_default(app, open_page, *, kind, first, second, result):
    page = await open_page(f"/ui/start?kind={kind}&ns=numbers")
    if kind == "ship":
        await expect(page.get_by_label("Carrier")).to_have_accessible_description("Default: DHL")
    for label, typed in ((first, "7"), (second, "1250.50")):
        await page.get_by_label(label, exact=True).click(delay=50)
        await page.keyboard.type(typed)
    await button(page, "Start").click()
    await expect(page.locator("#result")).to_contain_text(result)
