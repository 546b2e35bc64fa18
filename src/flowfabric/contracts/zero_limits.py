"""Limits of 0, which allow nothing.

Users state limits as numbers, with None for no limit. Commands, results and records write 0 for no limit,
because clients in other languages and stored data rely on that. Their field ``zero_limits`` therefore names
the settings, such as ``hard.cents`` or ``max_concurrent``, whose 0 allows nothing.
"""

from collections.abc import Collection, Mapping
from typing import Final

from flowfabric.errors import InvalidInput

NOTHING: Final = "nothing"
"""A limit of 0 as the value of a setting or an override."""
HARD: Final = "hard."
SOFT: Final = "soft."
"""The prefixes of a budget's limits. The rest of the setting's name is the dimension."""
LIMIT_PREFIXES: Final = (HARD, SOFT, "max_")
"""The beginnings of the names of the settings that are limits."""


def zeros_among(stated: Mapping[str, object]) -> tuple[str, ...]:
    """Return the ``zero_limits`` for limits as users state them, by setting.

    >>> zeros_among({"hard.cents": 0, "hard.tokens": 100, "soft.cents": None})
    ('hard.cents',)
    """
    return tuple(setting for setting, limit in stated.items() if limit == 0)


def stated_limit(number: int | None, setting: str, zero_limits: Collection[str]) -> int | None:
    """Return a limit as users state it: None for no limit, and 0 if it allows nothing."""
    return number or (0 if setting in zero_limits else None)


def stated_limits(numbers: Mapping[str, int], prefix: str, zero_limits: Collection[str]) -> dict[str, int]:
    """Return a budget's hard or soft limits as users state them, without the dimensions that have none."""
    return {name: number for name, number in numbers.items() if number or prefix + name in zero_limits}


def setting_values(numbers: Mapping[str, int], zero_limits: Collection[str]) -> dict[str, int | str]:
    """Return a command's numbers as the values of settings.

    Raises:
        InvalidInput: ``zero_limits`` names something else than a limit for which the command gives 0.
    """
    for setting in zero_limits:
        if numbers.get(setting) != 0 or not setting.startswith(LIMIT_PREFIXES):
            raise InvalidInput(
                field="zero_limits", value=setting, rule="the name of a limit that is given as 0"
            )
    return {setting: NOTHING if setting in zero_limits else number for setting, number in numbers.items()}


def setting_numbers(values: Mapping[str, int | str]) -> tuple[dict[str, int], tuple[str, ...]]:
    """Return the numbers and the ``zero_limits`` of those settings that are limits."""
    limits = {setting: value for setting, value in values.items() if setting.startswith(LIMIT_PREFIXES)}
    numbers = {setting: 0 if value == NOTHING else int(value) for setting, value in limits.items()}
    return numbers, tuple(setting for setting, value in limits.items() if value == NOTHING)


def shown_setting(setting: str, value: int | str) -> int | str:
    """Return the value of a setting as people read it.

    >>> shown_setting("hard.cents", 0), shown_setting("hard.cents", NOTHING), shown_setting("jitter_ms", 0)
    ('none', 0, 0)
    """
    if not setting.startswith(LIMIT_PREFIXES):
        return value
    return 0 if value == NOTHING else value or "none"
