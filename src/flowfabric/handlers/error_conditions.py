"""The lists ``retry_on`` and ``give_up_on``, which name errors by their classes or categories."""

import inspect
import sys
from collections.abc import Iterable
from typing import Final, TypeAlias

from flowfabric.handlers.exceptions import Fatal, Retry
from flowfabric.util.arguments import refusal

Conditions: TypeAlias = tuple[str | type[Exception], ...]

TIMEOUT: Final = "timeout"
"""The category of an attempt or a try that has exceeded its own ``timeout``."""
UNSTATED: Final = "handler_error"
"""The category of an exception that states none."""


def error_conditions(given: Iterable[str | type[Exception]] | None, option: str) -> Conditions:
    """Return an option as a tuple, or raise ``InvalidInput`` unless it lists categories and classes."""
    rule = "a list of categories and exception classes, such as ['busy', ConnectionError]"
    if isinstance(given, (str, bytes)) or not isinstance(given, Iterable | None):
        raise refusal(option, given, rule)
    conditions = tuple(given or ())
    for one in conditions:
        if not (isinstance(one, str) or (inspect.isclass(one) and issubclass(one, Exception))):
            raise refusal(option, one, rule)
    return conditions


def retry_conditions(retry_on: Iterable[str | type[Exception]] | None) -> Conditions:
    """Validate the ``retry_on`` option and return it as a tuple.

    Raises:
        InvalidInput: the option is not a list of categories and exception classes, or includes ``Fatal``.
    """
    conditions = error_conditions(retry_on, "retry_on")
    for one in conditions:
        if inspect.isclass(one) and issubclass(one, Fatal):
            rule = "not Fatal or a subclass of it, which are never retried"
            raise refusal("retry_on", one, rule, rule_is="condition")
    return conditions


def is_listed(error: BaseException, conditions: Conditions, category: str = UNSTATED) -> bool:
    """Return whether a list names an exception, or a member of an exception group."""
    if isinstance(error, BaseExceptionGroup):
        if any(is_listed(member, conditions) for member in error.exceptions):
            return True
    elif (str(error.category) if isinstance(error, Retry) else category) in conditions:
        return True
    return any(
        is_named(error, one, ()) if isinstance(one, str) else isinstance(error, one) for one in conditions
    )


def is_named(error: BaseException, name: str, classes: tuple[type[Exception], ...]) -> bool:
    """Return whether a retry policy entry names the exception's class or one of its bases."""
    if declared := tuple(kind for kind in classes if kind.__name__ == name):
        return isinstance(error, declared)
    module, _, class_name = name.rpartition(".")
    exported = getattr(sys.modules.get(module), "__dict__", {}).get(class_name)
    return any(kind is exported or kind.__name__ == name for kind in type(error).__mro__)
