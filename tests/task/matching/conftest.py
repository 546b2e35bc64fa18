from contextlib import nullcontext

import pytest

from flowfabric.core.journal import journal_formats
from tests.support.editions import earlier_workers


@pytest.fixture(params=[False, True], ids=["current format", "format 4"])
def is_format_4(request, monkeypatch):
    """Run a test with new journals, and with those of format 4, which have no rehearsal."""
    if request.param:
        monkeypatch.setattr(journal_formats, "JOURNAL_FORMAT", 4)
    with earlier_workers() if request.param else nullcontext():
        yield request.param
