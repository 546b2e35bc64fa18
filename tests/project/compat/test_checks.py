"""The comparisons of ``make compat`` report each kind of break, and no harmless change."""

import copy
import enum
import subprocess

import msgspec
import pytest
from msgspec.inspect import type_info

from flowfabric.stores.formats import STORE_FORMAT
from tests.project.compat import changelog, programs, stored_types, surface, surface_changes
from tests.project.compat.actor import case_types
from tests.project.compat.releases import CannotJudge, check_out, releases, today

ORDER = {"type": "object", "properties": {"title": {"type": "string", "maxLength": 9}}, "required": []}
ROUTE = {"requestBody": {"$ref": "#/components/schemas/Order"}, "responses": {}}
HTTP = {"paths": {"/orders": {"post": ROUTE}}, "components": {"schemas": {"Order": ORDER}}}


def surface_of(http=HTTP, **names):
    described = {name: surface.describe(value) for name, value in names.items()}
    return {"python": {"shop": described}, "http": http}


@pytest.mark.central
@pytest.mark.parametrize(
    ("today", "lines"),
    [
        ({"pay": lambda order, tries=3, *, note="": None, "refund": print}, []),
        ({"charge": lambda order, tries=3: None}, ["shop.pay: gone (python)"]),
        ({"pay": lambda order, tries=4: None}, ["pay(tries=): default 4 instead of 3 (in shop)"]),
        ({"pay": lambda order: None}, ["pay(tries=): gone (in shop)"]),
        ({"pay": lambda order, note="", tries=3: None}, ["shop.pay: parameters in another order (python)"]),
        ({"pay": lambda order, tries=3, *, by: None}, ["pay(by=): new, and required (in shop)"]),
    ],
)
def test_a_changed_function_is_named(today, lines):
    released = surface_of(pay=lambda order, tries=3: None)
    assert surface_changes.changes(released, surface_of(**today)) == lines


@pytest.mark.central
@pytest.mark.parametrize(
    ("change", "lines"),
    [
        ({"properties": {"title": {"type": "string"}, "note": {}}}, []),
        ({"properties": {}}, ["Order.title: gone"]),
        ({"maxItems": 3}, ["Order: maxItems is a new limit"]),
        ({"required": ["title"]}, ["Order.title: now required"]),
        (
            {"properties": {"title": {"type": "string", "maxLength": 8}}},
            ["Order.title: maxLength 8 instead of 9"],
        ),
    ],
)
def test_a_request_that_must_say_more_is_named(change, lines):
    http = copy.deepcopy(HTTP)
    http["components"]["schemas"]["Order"] |= change
    assert surface_changes.changes(surface_of(), surface_of(http)) == [
        f"{line} (http schema)" for line in lines
    ]


def test_a_renamed_attribute_or_keyword_is_named_but_not_a_positional_parameter():
    def released(self, lane, /, *, wait=True, **options):
        self.lane = lane

    def renamed(self, queue, /, *, block=True, **options):
        self.queue = queue

    old, new = (
        surface_of(Run=type("Run", (), {"__init__": one, "__module__": "flowfabric"}))
        for one in (released, renamed)
    )
    del old["python"]["shop"]["Run"]["inner attributes"]
    lines = ["Run(wait=): gone (in shop)", "Run.lane: gone (in shop)"]
    assert surface_changes.changes(old, new) == lines


def test_a_narrower_union_is_named_but_not_a_wider_one():
    def with_delay(kind):
        return surface_of(Options=msgspec.defstruct("Options", [("delay", kind)]))

    assert surface_changes.changes(with_delay(int), with_delay(int | None)) == []
    lines = ["Options.delay: type without NoneType (in shop)"]
    assert surface_changes.changes(with_delay(int | None), with_delay(int)) == lines


def test_a_module_a_command_and_a_flag_that_are_gone_are_named():
    old = {"http": HTTP, "python": {"shop.old": {}}, "command line": {"list": {"--reason": {}}, "cost": {}}}
    new = {"http": HTTP, "python": {}, "command line": {"list": {}}}
    lines = [
        "flowfabric cost: gone (command line)",
        "list --reason: gone (command line)",
        "shop.old: the module is gone",
    ]
    assert surface_changes.changes(old, new) == lines


CHANGELOG = """
## 0.4.0

### Upgrade steps

- **`shop.Door` and `Run.wait(timeout=)` are gone.**
  Use `EntryPoint`.
- **`Order.note` is gone.**
- **`--limit` is gone from `submit` and `schedule`.**
- **`--version` is gone from `list`.**

### New

- `Run.cancel` takes a note.

## 0.3.0

### Upgrade steps

1. **The example of `docs/steps.md` has another result.**

## 0.2.0

### Upgrade steps

- **`Task.sleep` takes seconds.**
"""


@pytest.mark.central
@pytest.mark.parametrize(
    "name",
    [
        "shop.Door",
        "Run.wait(timeout=)",
        "schedule --limit",
        "docs/steps.md",
        "Order(note=)",
        "PlainOrder.note",
    ],
)
def test_a_break_passes_if_the_first_line_of_a_new_upgrade_step_names_it(name):
    assert changelog.is_named(f"{name}: gone", changelog.named_breaks("0.2.0", CHANGELOG))


@pytest.mark.central
@pytest.mark.parametrize(
    "name",
    [
        "EntryPoint",
        "Run",
        "Run.wait",
        "Run.cancel",
        "list --limit",
        "flowfabric list",
        "shop.submit",
        "Task.sleep",
    ],
)
def test_no_other_mention_lets_a_break_pass(name):
    assert not changelog.is_named(f"{name}: gone", changelog.named_breaks("0.2.0", CHANGELOG))


@pytest.mark.central
@pytest.mark.parametrize(
    ("module", "test", "line"),
    [
        ("compat.released_pages", "test_python[docs/steps.md]", "docs/steps.md: line 42, assert 1 == 2"),
        ("docs.test_typed", "test_commands[server.md]", "docs/server.md: assert 1 == 2"),
        (
            "examples.test_examples",
            "test_output[shop/demo.py-valkey]",
            "examples/shop/demo.py: assert 1 == 2",
        ),
        ("examples.test_flask_shop", "test_orders[--preload]", "examples/flask_shop: assert 1 == 2"),
    ],
)
def test_a_failed_program_is_named_by_its_path(module, test, line):
    failure = '<failure message="assert 1 == 2">docs/steps.md:42: AssertionError</failure>'
    cases = f'<testcase classname="tests.project.{module}" name="{test}">{failure}</testcase><testcase/>'
    assert programs.failures(f"<testsuite>{cases}</testsuite>") == [line]


Phase = enum.StrEnum("Phase", "open done")
PHASE, TRIES = ("phase", Phase), ("tries", int, 0)


def stored(*fields, label="record order", **options):
    structs = {}
    described = stored_types.describe(type_info(msgspec.defstruct("Order", fields, **options)), structs)
    return {"roots": {label: described}, "structs": structs}


@pytest.mark.central
@pytest.mark.parametrize(
    ("today", "lines"),
    [
        (stored(PHASE, TRIES, ("note", str, "")), []),
        (stored(PHASE, ("attempts", int, 0), rename={"attempts": "tries"}), []),
        (stored(PHASE, ("attempts", int, 0)), [" tries: gone"]),
        (stored(PHASE, TRIES, rename={"tries": "t"}), [" tries: stored as 't' instead of 'tries'"]),
        (stored(PHASE, ("tries", int, 1)), [" tries: default 1 instead of 0"]),
        (stored(PHASE, ("note", str), TRIES), [" note: new, and required"]),
        (stored(("phase", enum.StrEnum("Phase", "open")), TRIES), [" phase: no longer takes 'done'"]),
        (stored(PHASE, ("tries", int | None, 0)), []),
        (stored(PHASE, TRIES, label="record orders"), [": gone"]),
    ],
)
def test_a_changed_stored_type_is_named(today, lines):
    assert stored_types.changes(stored(PHASE, TRIES), today) == [
        f"stored record order{line}" for line in lines
    ]


def test_a_field_that_moves_in_a_row_is_named():
    released = stored(PHASE, TRIES, array_like=True)
    found = stored_types.changes(released, stored(PHASE, ("count", int, 0), TRIES, array_like=True))
    assert found == ["stored record order tries: stored as '[2]' instead of '[1]'"]


@pytest.mark.slow
def test_every_listed_struct_is_found():
    assert stored_types.OUTSIDE_RECORDS.keys() <= stored_types.describe_all()["roots"].keys()


def test_the_releases_are_numbered_in_order_and_none_has_a_later_format():
    assert [release.number for release in releases()] == [*range(1, today().number)]
    assert releases()[-1].store_format <= STORE_FORMAT


@pytest.mark.library
def test_a_later_release_runs_more_cases_and_each_has_its_own_ledger():
    counts = [len({kind.__name__ for kind in case_types(release.number)}) for release in releases()]
    assert 0 < counts[0] < counts[1] <= counts[-1]
    assert counts[-1] == len(case_types(releases()[-1].number))


@pytest.mark.subprocess
def test_a_clone_without_the_history_cannot_be_judged(tmp_path):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    with pytest.raises(CannotJudge, match=r"git history with release [0-9a-f]{8} is missing"):
        check_out(releases()[-1], tmp_path, root=tmp_path)
