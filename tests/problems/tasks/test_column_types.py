import numpy as np
import pytest

from offbeat.problems.tasks.column_types import Categories, infer
from tests.support.columns import column, read


@pytest.mark.parametrize(
    ("cells", "numbers"),
    [
        (["950", "1,200"], [950, 1200]),
        (["1.200", "1.200.300"], [1200, 1200300]),
        (["$1,200.50", "-$3", "($4)", "0", "NA"], [1200.5, -3, -4, 0, np.nan]),
        (["1.200,50 €", "3\u00a0€"], [1200.5, 3]),
        (["12%", "0.5%"], [12, 0.5]),
        ([" 36 months", "60 months"], [36, 60]),
        (["12,34,567", "900"], [1234567, 900]),
    ],
)
def test_formatted_numbers_and_amounts_are_parsed(cells, numbers):
    np.testing.assert_array_equal(read(cells), numbers)


@pytest.mark.parametrize(
    "cells",
    [
        ["2020-01-02", "2020-01-13 12:00"],
        ["2020/01/02", "2020/1/13 12:00:00"],
        ["2020-01-02T01:00:00+01:00", "2020-01-13T12:00:00Z"],
        ["02.01.2020", "13.01.2020 12:00"],
        ["2/1/2020", "13/1/2020 12:00"],
        ["1/2/20", "1/13/20 12:00 PM"],
        ["Jan 2, 2020", "13 January 2020 12:00"],
        ["02-Jan-20", "13-Jan-20 12:00"],
    ],
)
def test_dates_are_days_since_1970(cells):
    np.testing.assert_array_equal(read([*cells, ""]), [18263, 18274.5, np.nan])


def test_dayfirst_resolves_ambiguous_dates():
    assert [read(["01/02/1970"], dayfirst=first)[0] for first in (True, False)] == [31, 1]


@pytest.mark.parametrize(
    "cells",
    [
        [f"{'PC ' * (k % 4 == 0)}{17000 + k // 2}" for k in range(200)],
        [*(536365 + k // 2 for k in range(200)), "C536379"],
        ["0", "1", "2", "3+"] * 2,
        ["2", "3", "4", "5more"] * 2,
        ["1st", "2nd", "3rd"],
        ["12A", "13A"],
        [f"{1970 + k}{'PASS' if k % 3 else 'FAIL'}" for k in range(40)],
        ["1.2.3", "1.10.0"],
    ],
)
def test_alphanumeric_codes_are_read_as_categories(cells):
    assert infer(column(cells), "x") == Categories("x")


@pytest.mark.parametrize(
    ("cells", "delimiter", "message"),
    [
        (["950", "1,200"], ";", "line 3: '1,200' in column 'x' is ambiguous.*problem.decimal"),
        ([*range(300), "1.200"], ";", "line 302: '1.200' in column 'x' is ambiguous"),
        ([950, *(f"{k}.200" for k in range(1, 30))], ",", "'1.200' in column 'x' is ambiguous"),
        (["01/01/2020", "01/02/2020"], ",", "'01/02/2020' in column 'x' .*problem.dayfirst"),
        (["13/01/2020", "01/14/2020"], ",", "'01/14/2020' in column 'x' is not a valid date"),
        (["2020-02-28", "2020-02-30"], ",", "'2020-02-30' in column 'x' is not a valid date"),
        ([*range(100, 200), "1O5"], ",", "'1O5' in column 'x' is not a number"),
        (["$5", "€7"], ",", "'€7' in column 'x' has another unit.*problem.categorical"),
        ([*(f"{k}GB" for k in range(30)), "512MB"], ",", "'512MB' in column 'x' has another unit"),
        (["$5", "$6", "free"], ",", "'free' in column 'x' is not an amount.*problem.missing"),
        ([*range(30), *["unknown"] * 9], ",", "'unknown' in column 'x' .*problem.missing"),
    ],
)
def test_ambiguous_columns_are_refused(cells, delimiter, message):
    with pytest.raises(ValueError, match=message):
        read(cells, delimiter)
