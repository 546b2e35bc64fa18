"""Parameters for a test that is repeated on several backends."""

import pytest

IN_MEMORY = {"memory", "distant"}


def backend_params(names):
    """Return the names as parameters. If one is in memory, the others are marked ``other_backend``."""
    marks = [pytest.mark.other_backend] if IN_MEMORY & set(names) else []
    return [name if name in IN_MEMORY else pytest.param(name, marks=marks) for name in names]
