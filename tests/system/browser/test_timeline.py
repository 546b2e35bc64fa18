"""The timeline of real runs: its axis, its rows, and the ways to select, unfold and zoom."""

import re
from itertools import pairwise

import pytest
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import expect

from flowfabric.contracts.durations import parse_duration_ms
from tests.server.shop import address_of, reach
from tests.server.stories import SkippingClock, Stories
from tests.system.browser.site import DESKTOP, PHONE, PICTURES, button, link

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]


@pytest.fixture
def stories(site):
    clock = SkippingClock()
    clock.attach(site.shop.ff.engine.store, site.service.engine.store)
    return Stories(site.shop.ff, clock)


def row(page, text):
    return page.locator(".calls > li").filter(has=page.locator(".caption", has_text=text)).first


async def captions(page):
    return [" ".join(text.split()) for text in await page.locator(".caption").all_inner_texts()]


async def width_of(page, text):
    return await row(page, text).locator(".bar").last.evaluate("bar => bar.getBBox().width")


async def length_ms_of(page, text):
    return parse_duration_ms(await row(page, text).locator(".number").inner_text())


@pytest.mark.parametrize(("viewport", "bars"), [(DESKTOP, 0.6), (PHONE, 0.99)], ids=["desk", "phone"])
async def test_the_timeline_has_the_full_width_and_a_labelled_axis(open_page, stories, viewport, bars):
    page = await open_page(address_of(await stories.agent()), viewport=viewport)
    head, calls, axis = [await page.locator(one).first.bounding_box() for one in (".head", ".calls", "#axis")]
    assert calls["width"] == head["width"]
    assert axis["width"] > bars * head["width"]
    labels = page.locator(".tick:visible text")
    texts = await labels.all_text_contents()
    assert (texts[0], len(texts) > 2, all(re.fullmatch(r"[\d.]+m?s", text) for text in texts[1:])) == (
        "0",
        True,
        True,
    )
    boxes = [await label.bounding_box() for label in await labels.all()]
    assert all(left["x"] + left["width"] < right["x"] for left, right in pairwise(boxes))


async def test_lengths_are_proportional_and_a_long_wait_is_cut_by_a_break_with_its_length(open_page, stories):
    page = await open_page(address_of(await stories.shipped_order()))
    assert await page.locator(".break tspan:first-child").all_text_contents() == ["3d 2h", "47m", "1d"]
    steps = ("reserve stock", "send invoice", "book payment")
    scales = [await width_of(page, name) / await length_ms_of(page, name) for name in steps]
    assert scales == pytest.approx([scales[0]] * 3, rel=0.05)
    assert await width_of(page, "Signal paid") > max([await width_of(page, name) for name in steps])
    await expect(row(page, "Signal paid").locator("use[href='#cut']")).to_be_visible()
    await expect(row(page, "send invoice").locator("use[href='#cut']")).to_have_count(0)


async def test_rows_are_ordered_by_start_with_tries_in_one_row_and_branches_in_a_group(open_page, stories):
    page = await open_page(address_of(await stories.agent()))
    shown = await captions(page)
    assert shown[:3] + shown[6:] == [
        "research",
        "plan 1,960 tokens",
        "3 in parallel",
        "Child summarise",
        "answer 3,080 tokens",
    ]
    assert sorted(await page.locator(".depth-1 .caption b").all_inner_texts()) == [
        "fetch page",
        "search",
        "search",
    ]
    starts = await page.locator(".calls .lane").evaluate_all(
        "lanes => lanes.map(lane => "
        "Math.min(...[...lane.querySelectorAll('.bar')].map(bar => bar.getBBox().x)))"
    )
    assert starts == sorted(starts)
    for activity, count in (("failed", 2), ("wait", 2), ("work", 1)):
        await expect(row(page, "fetch page").locator(f".bar.{activity}")).to_have_count(count)


@pytest.mark.parametrize("scripts", [True, False])
async def test_a_child_is_one_row_that_unfolds_into_its_own_timeline(open_page, stories, scripts):
    page = await open_page(address_of(await stories.agent()), java_script_enabled=scripts)
    await expect(page.locator("main").get_by_text("summarise", exact=True)).to_have_count(1)
    await link(page, "Unfold Child summarise").click()
    await expect(row(page, "condense")).to_be_visible()
    assert (await captions(page))[6:9] == ["Child summarise", "split", "condense"]
    await link(page, "Fold Child summarise").click()
    await expect(row(page, "condense")).to_have_count(0)


async def test_a_waiting_row_names_what_is_awaited_and_the_timeout(open_page, stories):
    run = await stories.unpaid_order(days=2)
    page = await open_page(address_of(run))
    last = page.locator(".caption").last
    await expect(last).to_have_text("Waiting for the signal paid times out in 12 days")
    await expect(page.locator("#explanation")).to_have_text(
        "Waiting for the signal paid. The wait times out in 12 days. Send the signal, or cancel the run."
    )
    await run.signal("paid")
    await expect(last).to_have_text("Waiting for approval of Ship to a new address? times out in 2 days")
    await run.approve(by="ana")
    await expect(last).to_have_text("Sleeping until the review ends in 7 days")

    @stories.ff.handler(lane="other")
    async def supervise(task):
        await (await task.submit("place_order", {}, lane="default")).result(timeout=3 * 3_600)

    async with stories.ff.worker(lanes=("other",)):
        await page.goto(address_of(await reach(await stories.ff.submit(supervise), "waiting_children")))
    await expect(last).to_contain_text(re.compile("Waiting for the child place_order .*times out in 3 hours"))


async def test_a_selected_row_shows_result_tries_logs_and_cost_at_an_address_to_share(open_page, stories):
    page = await open_page(address_of(await stories.agent()))
    await row(page, "fetch page").locator(".lane").click()
    await expect(page.locator("#selection .tries code")).to_have_text(
        ["ConnectionError: the site answered 503"] * 2
    )
    colleague = await open_page(page.url, java_script_enabled=False)
    await expect(colleague.locator("#selection pre")).to_contain_text("Tide tables")
    await expect(colleague.locator("#selection .logs code")).to_have_text(["fetching example.org/tides"] * 3)
    await row(page, "plan").locator(".row").click()
    await expect(page.locator("#selection")).to_contain_text("Cost1,960 tokens")
    await page.go_back()
    await expect(page.locator("#selection")).to_contain_text("Tide tables")
    await page.goto(address_of(await stories.rollback()))
    await row(page, "charge card").locator(".row").click()
    await expect(page.locator("#selection")).to_contain_text("the card was declined")


async def test_lease_events_are_folded_away_and_times_count_from_the_start(open_page, stories):
    page = await open_page(address_of(await stories.shipped_order()))
    events = page.locator("#events li:visible")
    assert not any("lease" in text for text in await events.all_inner_texts())
    await expect(events.first).to_contain_text("created +0ms")
    await expect(events.filter(has_text="signal paid")).to_contain_text("+3d 2h")
    await page.locator("#leases summary").click()
    await expect(events.filter(has_text="lease acquired")).to_have_count(3)


async def test_repeated_steps_fold_and_a_time_range_is_selected_by_dragging_or_typing(open_page, stories):
    page = await open_page(address_of(await stories.parent(steps=500, children=60)))
    assert (await captions(page))[1:] == ["load customer × 500", "Children bill × 60 1 failed", "send report"]
    bar = await row(page, "load customer").locator(".bar").first.bounding_box()
    await page.mouse.move(bar["x"] + 1, bar["y"])
    await page.mouse.down()
    await page.mouse.move(bar["x"] + 30, bar["y"])
    await page.mouse.up()
    await expect(page).to_have_url(re.compile(r"\?from=\w+&to=\w+$"))
    await expect(row(page, "send report")).to_have_count(0)
    await expect(row(page, "load customer")).not_to_contain_text("500")
    await link(page, "Show the whole run").click()
    await expect(row(page, "load customer × 500")).to_be_visible()
    await page.get_by_label("to", exact=True).fill("soon")
    await button(page, "Zoom").click()
    await expect(page.locator("#range [role=alert]")).to_contain_text("'soon' is not a duration")


async def test_the_keyboard_selects_and_unfolds_rows(open_page, stories):
    page = await open_page(address_of(await stories.agent()))
    await page.keyboard.type("j" * 7)
    await page.keyboard.press("ArrowRight")
    await expect(row(page, "condense")).to_be_visible()
    await page.keyboard.type("jj\n")
    await expect(page.locator("#selection")).to_contain_text("High tide is at 06:12.")
    await page.keyboard.type("kk")
    await page.keyboard.press("ArrowLeft")
    await expect(row(page, "condense")).to_have_count(0)


async def test_a_timeline_that_a_search_opens_in_place_has_its_style_and_script(open_page, stories):
    run = await stories.agent()
    page = await open_page("/ui/executions")
    await page.get_by_role("searchbox").fill(run.execution_id)
    await page.keyboard.press("Enter")
    await expect(page.locator(".call").first).to_have_css("display", "grid")
    await page.wait_for_load_state("networkidle")
    await row(page, "plan").locator(".lane").click()
    await expect(page.locator("#selection")).to_be_visible()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("size", ["desktop", "phone"])
async def test_each_story_is_accessible_in_both_schemes_and_fits_the_screen(open_page, stories, size):
    runs = {
        "order": await stories.shipped_order(),
        "agent": await stories.agent(),
        "rollback": await stories.rollback(),
        "parent": await stories.parent(steps=100, children=60),
    }
    viewport = {**PHONE, "width": 360} if size == "phone" else DESKTOP
    page = await open_page("/ui/inbox", viewport=viewport, bypass_csp=True)
    for name, run in runs.items():
        await page.goto(address_of(run))
        for toggle in (await page.locator(".toggle[aria-expanded=false]").all())[-1:]:
            await page.goto(await toggle.get_attribute("href"))
        await page.goto(await page.locator(".calls .row").nth(5).get_attribute("href"))
        assert await page.evaluate("document.documentElement.scrollWidth") == viewport["width"]
        await page.evaluate("scrollTo(0, 0)")
        for scheme in ("light", "dark"):
            await page.emulate_media(color_scheme=scheme)
            await page.screenshot(path=PICTURES / f"timeline-{name}-{size}-{scheme}.png", full_page=True)
            broken = (await Axe().run(page)).response["violations"]
            assert [f"{rule['id']}: {rule['nodes'][0]['html']}" for rule in broken] == [], (name, scheme)
