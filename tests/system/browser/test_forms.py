"""The forms that start an execution, send a signal and answer a question, with and without scripts."""

from decimal import Decimal

import msgspec
import pytest
from axe_playwright_python.async_playwright import Axe
from msgspec.structs import replace
from playwright.async_api import expect

from tests.server.shop import PURCHASE, Payment, Purchase, address_of, reach
from tests.system.browser.site import DESKTOP, PHONE, PICTURES, button, click_and_fill, link

pytestmark = [
    pytest.mark.server,
    pytest.mark.subprocess,
    pytest.mark.asyncio(loop_scope="session"),
    pytest.mark.timeout(600),
]

in_every_browser = pytest.mark.parametrize(
    "options",
    [{}, {"viewport": PHONE, "color_scheme": "dark"}, {"java_script_enabled": False}],
    ids=["desktop", "phone at night", "no scripts"],
)


async def fill_purchase(page, call_at=""):
    texts = {"Customer": "Ada", "Quantity": "2", "Price": "19.90", "Deliver on": "2027-01-02"}
    for label, text in (texts | {"Discount": "", "Call at": call_at}).items():
        await page.get_by_label(label).fill(text)


async def send_twice(page, name, options):
    """Double-click a button. With scripts, the second click could hit the page that follows."""
    if options.get("java_script_enabled", True):
        await button(page, name).evaluate("button => { button.click(); button.click(); }")
    else:
        await button(page, name).dblclick()


async def expect_error(page, label, message, console):
    await expect(page.get_by_label(label)).to_have_attribute("aria-invalid", "true")
    await expect(page.get_by_label(label)).to_be_focused()
    described_by = await page.get_by_label(label).get_attribute("aria-describedby")
    await expect(page.locator(f"[id='{described_by.split()[0]}']")).to_contain_text(message)
    # Chromium logs every response with the status 400.
    console[:] = [line for line in console if "status of 400" not in line]


@in_every_browser
async def test_an_execution_is_started_and_signalled_from_forms(open_page, shop, console, options):
    page = await open_page("/ui/executions", **options)
    await link(page, "Start one from a form").click()
    await link(page, "purchase").click()
    await fill_purchase(page, call_at="tomorrow")
    await button(page, "Start").click()
    await expect_error(page, "Call at", "expected a date-time", console)
    await page.get_by_label("Call at").fill("")
    await send_twice(page, "Start", options)
    await expect(page.locator("#input")).to_contain_text('"Ada"')
    [row] = [row async for row in shop.ff.runs()]
    run = await reach(shop.ff.run(row.execution_id), "suspended")

    await page.reload()
    await link(page, "paid…").click()
    await click_and_fill(page.get_by_label("Amount"), "39.80000000000000000001")
    await page.get_by_label("Reference").fill("x")
    await button(page, "Send").click()
    await expect_error(page, "Reference", "at least 4 characters", console)
    await page.get_by_label("Reference").fill("R-17")
    await send_twice(page, "Send", options)
    await expect(page.locator("#flash")).to_contain_text("signal paid")
    purchase, payment = msgspec.convert(await run.result(), tuple[Purchase, Payment])
    assert (purchase, str(purchase.price)) == (replace(PURCHASE, discount=None), "19.90")
    assert payment == Payment(Decimal("39.80000000000000000001"), "R-17")


@in_every_browser
async def test_an_invalid_answer_is_corrected_in_its_card(open_page, shop, console, options):
    run = await shop.question("refund")
    page = await open_page("/ui/inbox", **options)
    await page.get_by_label("Cents").fill("")
    await page.get_by_label("Method").select_option("voucher")
    await page.get_by_text("Comment").first.click()
    await page.get_by_label("Comment").fill("two\nlines")
    await button(page, "Approve").click()
    await expect_error(page, "Cents", "must not be empty", console)
    await page.get_by_label("Cents").fill("250")
    await button(page, "Refuse").click()
    answer = {"approved": False, "cents": 250, "method": "voucher", "comment": "two\nlines"}
    assert await run.result() == [answer]


@pytest.mark.parametrize("size", ["desktop", "phone"])
async def test_every_form_is_accessible_in_both_schemes(open_page, shop, console, size):
    run, _ = await shop.unpaid(), await shop.question("refund")
    viewport = {**PHONE, "width": 360} if size == "phone" else DESKTOP
    page, found = await open_page("/ui/start", viewport=viewport, bypass_csp=True), []

    async def inspect(name):
        assert await page.evaluate("document.documentElement.scrollWidth") == viewport["width"], name
        for scheme in ("light", "dark"):
            await page.emulate_media(color_scheme=scheme)
            await page.screenshot(path=PICTURES / f"{name}-{size}-{scheme}.png", full_page=name == "start")
            broken = (await Axe().run(page)).response["violations"]
            found.extend(f"{name}, {scheme}: {rule['id']}: {rule['nodes'][0]['html']}" for rule in broken)

    await inspect("start-kinds")
    await link(page, "purchase").click()
    await fill_purchase(page, call_at="tomorrow")
    await button(page, "Start").click()
    await expect_error(page, "Call at", "date-time", console)
    await inspect("start")
    await page.goto("/ui/start?kind=unknown")
    await inspect("start-unknown")
    await page.goto(address_of(run))
    await link(page, "paid…").click()
    await expect(page.get_by_label("Amount")).to_be_focused()
    await inspect("signal")
    await page.goto("/ui/inbox")
    await page.get_by_label("Cents").fill("")
    await button(page, "Approve").click()
    await expect_error(page, "Cents", "empty", console)
    await inspect("inbox-error")
    assert not found, "\n".join(found)


@pytest.mark.parametrize("width", [360, 760, 1100])
async def test_the_navigation_has_room_for_one_more_entry(open_page, width):
    page = await open_page("/ui/schedules", viewport={**PHONE, "width": width})
    overflow = await page.locator("#nav").evaluate(
        """nav => {
          const kinds = Object.assign(document.createElement("a"), {text: "Handlers"});
          if (nav.children.length < 8) nav.append(kinds);
          return nav.scrollWidth - nav.clientWidth;
        }"""
    )
    await page.screenshot(path=PICTURES / f"navigation-{width}.png")
    assert (overflow, await page.evaluate("document.documentElement.scrollWidth")) == (0, width)
