"""What people type for durations, times and states. Every interface is tested with these tables."""

from flowfabric.server.ui.formats import STATES

HOUR_MS = 3_600_000
DURATIONS = {
    "1h30m": 1.5 * HOUR_MS,
    "1H30M": 1.5 * HOUR_MS,
    "1.5h": 1.5 * HOUR_MS,
    "24H": 24 * HOUR_MS,
    "1w": 168 * HOUR_MS,
    "2W1D": 360 * HOUR_MS,
    "0.250m": 15_000,
    "1.500s": 1_500,
}
TIMES = {
    "2026-12-26": 1_798_243_200_000,
    "2026-12-26T01:00+01:00": 1_798_243_200_000,
    "2026-12-26 00:00:00.123Z": 1_798_243_200_123,
    "2026-12-26t00:00z": 1_798_243_200_000,
    "1798243200000": 1_798_243_200_000,
}
REFUSED_TIMES = {
    "1M": "minutes or months",
    "1M2D": "minutes or months",
    "1.000d": "write 1000d",
    "1,5h": "not a duration",
    "1y": "not a duration",
    "1h30": "not a duration",
    "7": "a number and a unit",
    "20261226": "2026-12-26",
    "20261226080000": "2026-12-26",
    "1798243200": "2026-12-26",
    "26.12.2026": "2026-12-26",
    "01-02-2026": "2026-12-26",
    "2026-02-30": "not a date",
    "2026-12-26T08:00": "UTC offset",
    "2026-12-26+01:00": "UTC offset",
}
"""Texts that name no time, or two, with a part of the advice."""
STATE_NAMES = {
    **{state: state for state in STATES},
    **{look.word: state for state, look in STATES.items()},
    "Running": "active",
    "rate-limited": "rate_limited",
    "waiting-for-others": "waiting_children",
    "open": "open",
}
