"""Measures the source lines that each part of the suite reaches. Other arguments go to pytest."""

import argparse
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import coverage

ROOT = Path(__file__).resolve().parents[1]
SOURCE = ROOT / "src" / "flowfabric"
OUTPUT = ROOT / "build" / "coverage"
PARTS = ("quick", "rest")
FILES_SHOWN = 20


def main():
    parser = argparse.ArgumentParser(prog="make coverage ARGS=", description=__doc__, allow_abbrev=False)
    parser.add_argument("--part", action="append", choices=PARTS)
    options, pytest_arguments = parser.parse_known_args()
    shutil.rmtree(OUTPUT, ignore_errors=True)
    columns, has_failed = {}, False
    for part in options.part or PARTS:
        data_file = OUTPUT / part / "data"
        measure = [sys.executable, "-m", "coverage", "run", f"--data-file={data_file}"]
        tests = subprocess.run([*measure, "-m", "pytest", "--part", part, *pytest_arguments], check=False)
        has_failed |= tests.returncode != 0
        columns[part] = combined(data_file, [data_file.parent], keep=False)
    columns["all"] = combined(OUTPUT / "data", [OUTPUT / part / "data" for part in columns], keep=True)
    print_tables(columns)
    columns["all"].html_report(directory=str(OUTPUT / "html"))
    print(f"\nThe missed lines are marked in {OUTPUT.relative_to(ROOT)}/html/index.html.")
    return int(has_failed)


def combined(data_file, sources, *, keep):
    measurement = coverage.Coverage(data_file=data_file)
    measurement.combine(list(map(str, sources)), strict=True, keep=keep)
    measurement.save()
    return measurement


def print_tables(columns):
    """Print the share of statements that each measurement has reached, by package and for the worst files."""
    files = {str(path.relative_to(SOURCE)): path for path in sorted(SOURCE.rglob("*.py"))}
    totals, reached = Counter(), Counter()
    for name, path in files.items():
        package = name.partition("/")[0] if "/" in name else "top level"
        for column, measurement in columns.items():
            _, statements, _, missed, _ = measurement.analysis2(str(path))
            for row in (name, package, "whole source"):
                totals[row, column] += len(statements)
                reached[row, column] += len(statements) - len(missed)

    def share(row, column="all"):
        return reached[row, column] / totals[row, column] if totals[row, column] else 1

    packages = sorted({row for row, _ in totals} - files.keys(), key=lambda row: (" " in row, row))
    for title, rows in (
        ("package", packages),
        ("least reached file", sorted(files, key=share)[:FILES_SHOWN]),
    ):
        print(f"\n{title:<64}statements", *(f"{column:>7}" for column in columns))
        for row in rows:
            print(
                f"{row:<64}{totals[row, 'all']:>10}", *(f"{share(row, column):>7.1%}" for column in columns)
            )


if __name__ == "__main__":
    sys.exit(main())
