"""Random programs satisfy the cheap relations. To reduce a failure, see `__main__.py`."""

import pytest

from .checking import check
from .relations import IN_EVERY_TEST_RUN
from .traits import draw

pytestmark = pytest.mark.slow

PROGRAMS, PER_TEST = 40, 20


@pytest.mark.parametrize("first", range(0, PROGRAMS, PER_TEST))
def test_random_programs_give_the_right_numbers(first):
    numbers = range(first, first + PER_TEST)
    outcomes = {number: check(draw(number), IN_EVERY_TEST_RUN) for number in numbers}
    failures = [
        f"python -m tests.programs {number} {number}  # {outcome.relation}: {outcome.message}"
        for number in numbers
        for outcome in outcomes[number]
        if outcome.verdict == "failed"
    ]
    assert not failures, "\n".join(failures)
    trained = [number for number in numbers if outcomes[number][0].verdict == "ok"]
    assert len(trained) > PER_TEST / 2, "most programs are refused, so they test little"
