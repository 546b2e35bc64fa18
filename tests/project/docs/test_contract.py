"""The wrong and the right example of each rule on the contract's page do what the page says."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from flowfabric import FlowFabric, Task, step
from flowfabric.core.journal.contract import Rule
from flowfabric.testing import simulate
from tests.project.docs.pages import blocks
from tests.project.tree import ROOT

PAGE = ROOT / "docs/contract.md"
EXAMPLES = dict(enumerate((one for one in blocks(PAGE, "python") if "def wrong" in one.code), 1))
EFFECTS = {
    1: ("mail 1, activate 2", "mail 1, activate 1"),
    2: ("charge 100, pay 100", "charge 100"),
    3: ("mail ada, mail ada", "mail ada, mail bob"),
    4: ("pay 100, pay 120", "pay 120"),
    5: ("charge 100", "charge 100, mail reminder"),
    6: ("hold seat, free seat, free seat", "hold seat, free seat"),
    7: ("", "call_model"),
}


async def effects_of(rule, example, *, strict):
    did, bonuses = [], iter(["unavailable", "20"])

    def declared(name, function=None, **options):
        async def run(*values):
            return function(*values) if function else did.append(" ".join([name, *map(str, values)]))

        return step(name=name, **options)(run)

    codes = itertools.count(1)

    def token_hex():
        return next(codes)

    names = {name: declared(name) for name in ("mail", "activate", "charge", "pay", "hold", "free")}
    names |= {
        "mail_next": declared("mail_next", lambda rows: did.append(f"mail {next(rows)}")),
        "fetch_bonus": declared("fetch_bonus", lambda: int(next(bonuses)), retries=3 * (example == "right")),
        "call_model": lambda: did.append("call_model"),
    }
    names |= {"Task": Task, "step": step, "asyncio": asyncio, "secrets": SimpleNamespace(token_hex=token_hex)}
    exec(EXAMPLES[rule].code, names)  # noqa: S102 - our own page

    async def before_the_rename(task: Task):
        await names["charge"](100)
        await task.sleep(60)

    old, ff = FlowFabric(strict=strict), FlowFabric(strict=strict)
    options = {(2, "right"): {"version": 2}, (4, "wrong"): {"retries": 3}}.get((rule, example), {})
    old.handler(name="job")(before_the_rename)
    ff.handler(name="job", limits={"tokens": 1_000}, **options)(names[example])
    first = old if rule == 2 else ff
    async with simulate(first, strict=strict) as sim:
        run = await first.submit("job")
        await sim.deploy(ff)
        if rule == 6:
            await run.cancel()
        await sim.advance(150)
        return ", ".join(did), await ff.runs(held_back=True).count()


@pytest.mark.parametrize("rule", EXAMPLES)
async def test_the_wrong_example_goes_wrong_and_the_right_one_passes_a_strict_test(rule):
    wrong, right = EFFECTS[rule]
    assert await effects_of(rule, "wrong", strict=False) == (wrong, 0)
    assert await effects_of(rule, "right", strict=True) == (right, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "effects"), [(1, "mail 1"), (2, "charge 100")])
async def test_a_strict_app_stops_the_wrong_example_before_its_wrong_effect(rule, effects):
    assert await effects_of(rule, "wrong", strict=True) == (effects, 1)


def test_messages_cite_the_rules_by_the_titles_of_the_page():
    assert EXAMPLES.keys() == EFFECTS.keys()
    assert {"## {}. {}".format(*rule.value) for rule in Rule} <= set(PAGE.read_text().splitlines())
