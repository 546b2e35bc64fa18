"""Clearing what the codec has cached about types, which are assumed not to change while a program runs."""

import sys


def clear_type_caches() -> None:
    """Empty the function caches of this package, because a class may have been edited or defined again."""
    for name, module in sys.modules.copy().items():
        if f"{name}.".startswith(f"{__package__}."):
            for value in vars(module).copy().values():
                if hasattr(value, "cache_clear"):
                    value.cache_clear()
