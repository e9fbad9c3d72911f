"""Which points form a line, and when they may be joined."""

import itertools
import random

import pytest

from offbeat.results.rows.lines import lines_along


def arranged(names, rows, *axes):
    """Arrange linked settings, of which the first defines the points."""
    points = [dict(zip(names, map(str, row), strict=True)) for row in rows]
    varied = [{names[0]: point.pop(names[0])} for point in points]
    return lines_along(axes or ["x"], varied, points)


@pytest.mark.parametrize(
    ("values", "scattered"),
    [([1, 2, 4], []), ([4, 2, 1], []), ([1, 1, 2], []), ([2, 10, 30], []), ([1, 4, 2], ["rate"])],
)
def test_only_a_setting_that_rises_and_falls_prevents_a_line(values, scattered):
    lines = arranged(["x", "rate"], zip([8, 16, 128], values, strict=True))
    assert lines.points == [{"x": "8"}, {"x": "16"}, {"x": "128"}]
    assert (lines.changing, lines.scattered) == (["rate"], scattered)


def test_the_setting_with_fewer_values_names_the_lines():
    rows = [(x * (1 + momentum), x, momentum) for momentum in (0, 0.9) for x in (1, 2, 4)]
    lines = arranged(["rate", "x", "momentum"], rows)
    assert lines.points == [{"x": str(x), "momentum": str(momentum)} for _, x, momentum in rows]
    assert lines.are_joined


def test_classes_are_not_joined_even_if_they_follow_from_the_axis():
    lines = arranged(["x", "optimizer"], [(1, "SGD"), (2, "SGD"), (4, "LARS"), (8, "LARS")])
    assert [point["optimizer"] for point in lines.points] == ["SGD", "SGD", "LARS", "LARS"]


def test_a_random_search_has_no_line_for_each_trial():
    lines = arranged(["rate", "x"], [(k, k % 2) for k in range(20)])
    assert lines.points == [{"x": str(k % 2)} for k in range(20)]
    assert lines.scattered == ["rate"]
    assert lines.has_ties


@pytest.mark.parametrize("seed", range(5))
def test_joined_points_differ_only_monotonically(seed):
    generator = random.Random(seed)
    names = ["rate", "x", "decay", "optimizer"]
    joined = 0
    for _ in range(100):
        rates = generator.sample(range(20), generator.randint(2, 12))
        choices = [range(4), range(2), ["SGD", "Adam"]]
        rows = [(rate, *map(generator.choice, choices)) for rate in rates]
        lines = arranged(names, rows)
        by_line = {}
        for point, row in zip(lines.points, rows, strict=True):
            by_line.setdefault(repr(point | {"x": ""}), []).append(row)
        for line in by_line.values() if not lines.scattered else ():
            joined += len(line) > 1
            rate, x, decay, optimizer = zip(*sorted(line, key=lambda row: row[1]), strict=True)
            assert all(a < b for a, b in itertools.pairwise(x))
            assert len(set(optimizer)) == 1
            for values in (rate, decay):
                assert list(values) in (sorted(values), sorted(values, reverse=True))
    assert joined
