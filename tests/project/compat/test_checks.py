"""The comparisons of ``make compat`` report each kind of break, and no harmless change."""

import copy
import enum
import subprocess

import msgspec
import pytest
from msgspec.inspect import type_info

from flowfabric.stores.formats import STORE_FORMAT
from tests.project.compat import released_tests, stored_types, surface, surface_changes
from tests.project.compat.actor import case_types
from tests.project.compat.moved_names import MovedNames
from tests.project.compat.releases import CannotJudge, check_out, releases, today
from tests.project.tree import ROOT

ORDER = {"type": "object", "properties": {"title": {"type": "string", "maxLength": 9}}, "required": []}
ROUTE = {"requestBody": {"$ref": "#/components/schemas/Order"}, "responses": {}}
HTTP = {"paths": {"/orders": {"post": ROUTE}}, "components": {"schemas": {"Order": ORDER}}}


def surface_of(http=HTTP, **names):
    described = {name: surface.describe(value) for name, value in names.items()}
    return {"python": {"shop": described}, "http": http, "warnings": []}


@pytest.mark.central
@pytest.mark.parametrize(
    ("today", "lines"),
    [
        ({"pay": lambda order, tries=3, *, note="": None, "refund": print}, []),
        ({"charge": lambda order, tries=3: None}, ["pay: gone"]),
        ({"pay": lambda order, tries=4: None}, ["pay parameters tries: default 4 instead of 3"]),
        ({"pay": lambda order: None}, ["pay parameters tries: gone"]),
        ({"pay": lambda order, note="", tries=3: None}, ["pay parameters: another order"]),
        ({"pay": lambda order, tries=3, *, by: None}, ["pay parameters by: new, and required"]),
    ],
)
def test_a_changed_function_is_named(today, lines):
    released = surface_of(pay=lambda order, tries=3: None)
    assert surface_changes.changes(released, surface_of(**today)) == [f"python shop {line}" for line in lines]


@pytest.mark.central
@pytest.mark.parametrize(
    ("change", "lines"),
    [
        ({"properties": {"title": {"type": "string"}, "note": {}}}, []),
        ({"properties": {}}, ["http schema Order properties title: gone"]),
        ({"maxItems": 3}, ["http schema Order maxItems: a new limit"]),
        ({"required": ["title"]}, ["http schema Order: title now required"]),
        (
            {"properties": {"title": {"type": "string", "maxLength": 8}}},
            ["http schema Order properties title maxLength: 8 instead of 9"],
        ),
    ],
)
def test_a_request_that_must_say_more_is_named(change, lines):
    http = copy.deepcopy(HTTP)
    http["components"]["schemas"]["Order"] |= change
    assert surface_changes.changes(surface_of(), surface_of(http)) == lines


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
    lines = ["python shop Run members lane: gone", "python shop Run parameters wait: gone"]
    assert surface_changes.changes(old, new) == lines


def test_only_a_line_that_was_added_after_the_release_excuses_and_never_a_removal(tmp_path):
    for name, text in (("old", "a # test\n"), ("new", "a # test\nb # test\nc\npython d # test\n")):
        (tmp_path / name / "tests").mkdir(parents=True)
        (tmp_path / name / surface_changes.WIDENED).write_text(text)
    lines = ["a: wider", "b: wider", "c: wider", "python d: gone"]
    assert surface_changes.unexcused(lines, tmp_path / "old", tmp_path / "new") == ["a: wider", *lines[2:]]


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
        (stored(PHASE, ("tries", int | None, 0)), [" tries: takes none, which the release cannot read"]),
        (stored(PHASE, TRIES, label="record orders"), [": gone", "s: new, so the release cannot read it"]),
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


def test_a_released_test_follows_an_inner_name_but_not_a_public_one(tmp_path):
    files = {
        "old/flowfabric/a.py": "inner = 1\npublic = 1\nlost = 1\n",
        "new/flowfabric/errors.py": "inner = 1\npublic = 1\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    moved = MovedNames(tmp_path / "old", tmp_path / "new", {"flowfabric.a": ["public"]})
    places = [moved.place_of(f"flowfabric.a.{name}") for name in ("inner", "public", "lost")]
    assert places == ["flowfabric.errors.inner", "flowfabric.a.public", None]


def test_each_changed_test_is_one_function_with_a_permitted_reason():
    lines = (ROOT / released_tests.CHANGED).read_text().splitlines()
    assert [
        line for line in lines if line and line[0] != "#" and not released_tests.LINE.fullmatch(line)
    ] == []
    assert not released_tests.LINE.fullmatch("tests/test_a.py # wording: a whole file")


def test_the_releases_are_numbered_in_order_and_the_last_has_todays_format():
    assert [release.number for release in releases()] == [*range(1, today().number)]
    assert releases()[-1].store_format == STORE_FORMAT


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
