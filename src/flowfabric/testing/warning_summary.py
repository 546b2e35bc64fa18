"""The part of the pytest plugin that prints FlowFabric's warnings in the summary."""

from collections.abc import Generator
from typing import Any, Final

import pytest

lazy from flowfabric.util.user_warnings import LoggedWarning

SHOWN_MAX: Final = 10
"""The number of messages that are printed for each code."""
_ATTRIBUTE: Final = "flowfabric_warnings"


class WarningSummary:
    """A plugin that collects the warnings in test reports, which also arrive from pytest-xdist's workers."""

    def __init__(self) -> None:
        self._unreported: list[list[str]] = []
        self._source = "during collection"
        self._sources: dict[str, dict[str, str]] = {}
        """For each code and message, the first test that has caused it."""

    def warned(self, warning: LoggedWarning, *, is_new: bool) -> None:
        """Keep a warning for the next report."""
        if is_new:
            self._unreported.append([*warning, self._source])

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        """Attribute the next warnings to a test."""
        self._source = nodeid

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any]:
        """Attach the latest warnings to a report."""
        outcome = yield
        if self._unreported:
            setattr(outcome.get_result(), _ATTRIBUTE, self._unreported)
            self._unreported = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Collect a report's warnings."""
        for code, message, source in getattr(report, _ATTRIBUTE, ()):
            self._sources.setdefault(code, {}).setdefault(message, source)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the warnings by code."""
        if self._sources:
            terminalreporter.section("FlowFabric warnings", yellow=True)
        for code, sources in sorted(self._sources.items()):
            for message, source in list(sources.items())[:SHOWN_MAX]:
                terminalreporter.line(f"{source}\n  [{code}] {message}")
            if len(sources) > SHOWN_MAX:
                terminalreporter.line(f"  [{code}] and {len(sources) - SHOWN_MAX:,} more")
