"""Every case of the benchmark ``breadth`` does its work, at a small size."""

import pytest

from bench.breadth.cases import CASES
from bench.breadth.meter import cpu_s_of

pytestmark = [pytest.mark.library, pytest.mark.slow, pytest.mark.realtime]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_case_does_its_work(case):
    assert cpu_s_of(case, "sqlite:///unused.db", 2) > 0
