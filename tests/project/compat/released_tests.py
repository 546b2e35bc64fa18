"""Runs the last release's own tests, manual and examples with today's source.

A failure counts if it happens twice, does not happen with the release's source, and is not listed in
``tests/changed-behaviour.txt``.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.project.compat.moved_names import MovedNames
from tests.project.compat.releases import CannotJudge
from tests.project.tree import ROOT

FOLDERS = """app cli client codec core/rules handlers integrations observability remote reruns
campaigns/schedules server settings sync task testing worker project/examples project/docs/test_blocks.py
project/docs/test_contract.py project/docs/test_typed.py"""
"""The tests of what programs can observe. Those of the stores and the engine's inner parts are left out."""
CASES = "always or not (server or other_backend or exhaustive)"
CHANGED = "tests/changed-behaviour.txt"
LINE = re.compile(r"(tests/\S+\.py(?:::\w+)+) # (?:inner|wording|added|corrected): \S.*")
UNJUDGED_MAX = 0.05
OUTCOMES = {
    "passed": "passed",
    "skipped": "unjudged",
    "failed": "failed",
    "raised": "failed",
    "unjudged": "unjudged",
}
"""The meaning of each line that the plugin writes. Of a test's lines, the one that is latest here counts."""


def check(release, surface, arguments):
    """Return the release's tests that fail now, each with its error.

    Args:
        release: the release, with its files.
        surface: the description of its public surface.
        arguments: further arguments for pytest, such as paths as the release has them.
    """
    tree = release.tree.with_name("with-todays-source")
    shutil.copytree(
        release.tree, tree, ignore=lambda folder, _: ["src"] if Path(folder) == release.tree else []
    )
    shutil.copytree(ROOT / "src", tree / "src")
    moved = MovedNames(release.tree / "src", tree / "src", surface["python"])
    for path in (*(tree / "tests").rglob("*.py"), *(tree / "tools").rglob("*.py")):
        moved.rewrite(path)
    public = sorted(set(re.findall(r'"([\w.]+)":', json.dumps([surface["python"], surface["returned"]]))))

    folders = " ".join(f"tests/{folder}" for folder in FOLDERS.split())
    outcomes = run_pytest(
        tree, public, ["-o", f"testpaths={folders}", "-m", CASES, "-n3", "--dist=worksteal", *arguments]
    )

    def failed():
        return sorted(test for test, (outcome, _) in outcomes.items() if outcome == "failed")

    excused = excused_tests(release.tree, ROOT)
    for test, (outcome, _) in outcomes.items():
        if outcome != "passed" and test.partition("[")[0] in excused:
            outcomes[test] = "listed", ""
    for again_in, sign, verdict in ((tree, "passed", "unsteady"), (release.tree, "failed", "unjudged")):
        if tests := failed():
            again = run_pytest(again_in, public, ["-n3"] if len(tests) > 50 else [], tests)
            outcomes |= {
                test: (verdict, outcomes[test][1]) for test in tests if again.get(test, [""])[0] == sign
            }

    counts = Counter()
    for test, (outcome, detail) in sorted(outcomes.items()):
        counts[outcome] += size_of(release.tree, test)
        if outcome in {"unsteady", "unjudged"}:
            print(f"{outcome}: {test}: {detail}")
    print(", ".join(f"{count:,} {outcome}" for outcome, count in counts.most_common()))
    if counts["unjudged"] > UNJUDGED_MAX * counts.total():
        raise CannotJudge(f"{counts['unjudged']} released tests need inner names that are gone")
    return [f"{test}: {outcomes[test][1]}" for test in failed()]


def excused_tests(released_tree, tree):
    """Return the test functions that were listed, with a reason, after the release."""
    old, new = ((root / CHANGED).read_text(encoding="utf-8").splitlines() for root in (released_tree, tree))
    return {match[1] for line in new if line not in old and (match := LINE.fullmatch(line))}


def size_of(tree, test):
    """Return 1 for a test, and the number of test functions for a file or folder that cannot be imported."""
    if "::" in test:
        return 1
    files = (tree / test).rglob("test_*.py") if (tree / test).is_dir() else [tree / test]
    return sum(file.read_text(encoding="utf-8").count("def test_") for file in files)


def run_pytest(tree, public, arguments, only=()):
    """Run a tree's tests with its ``src``, and return the outcome and a detail of each."""
    shutil.copy(Path(__file__).with_name("compat_plugin.py"), tree)
    (tree / "compat_settings.json").write_text(json.dumps({"public": public, "only": only}), encoding="utf-8")
    (written := tree / "compat_outcomes.jsonl").write_text("")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-pcompat_plugin",
        "-pno:randomly",
        "-q",
        "--tb=no",
        "-rN",
        "--durations=1",
    ]
    command += [
        "--continue-on-collection-errors",
        *arguments,
        *sorted({test.partition("::")[0] for test in only}),
    ]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join([str(tree / "src"), str(tree)])}
    code = subprocess.run(command, cwd=tree, env=variables, stdout=sys.stderr, check=False).returncode
    lines = [json.loads(line) for line in written.read_text(encoding="utf-8").splitlines()]
    has_failures = any(outcome != "passed" for _, outcome, _ in lines)
    if not only and not (lines and (code == 0 or (code == 1 and has_failures))):
        raise CannotJudge(f"pytest has ended with {code}")
    lines.sort(key=lambda line: [*OUTCOMES].index(line[1]))
    return {test: (OUTCOMES[outcome], detail) for test, outcome, detail in lines}
