"""The pytest plugin that lists the slowest files of a long run.

A table of a thousand quick cases never appears among the slowest tests, although it may take minutes.
"""

from collections import Counter

FILES_SHOWN = 30
TOTAL_S_MIN = 1_000
"""The sum of all tests' durations from which the list is printed."""

_seconds = Counter()


def pytest_runtest_logreport(report):
    _seconds[report.nodeid.partition("::")[0]] += report.duration


def pytest_terminal_summary(terminalreporter):
    if _seconds.total() >= TOTAL_S_MIN:
        terminalreporter.section(f"slowest {FILES_SHOWN} files, of {_seconds.total():.0f}s in all")
        for file, seconds in _seconds.most_common(FILES_SHOWN):
            terminalreporter.line(f"{seconds:.0f}s {file}")
