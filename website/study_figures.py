"""Define the figures of study pages that combine two parts. `website.studies` draws them.

A figure of a study file shows one part. Two studies tune some points in a second part, on a finer
grid of learning rates, so their pages show each point from the finest grid that has it.
"""

import dataclasses
from collections.abc import Callable

from offbeat.charts.model import Chart, Mark, Panel, Position, Series
from offbeat.studies import StudyResult
from offbeat.studies.panels import chart_of
from offbeat.studies.schema import Figure


def marks_by_arm(result: StudyResult, part: str, figure: Figure) -> list[dict[Position, Mark]]:
    """Return each arm's mark in a part that varies only the arm, for each panel of `figure`."""
    bars = Figure(kind="bar", of={"part": part}, x="arm", y=figure.y)
    panels = chart_of(result.data, bars).panels
    return [{mark.x: mark for mark in panel.series[0].marks} for panel in panels]


def refined(
    result: StudyResult, part: str, choose: Callable[[Series, Mark, dict[Position, Mark]], Mark]
) -> Chart:
    """Return the study's main chart, in which `choose` can replace marks by those of `part`."""
    figure = result.study.figures[result.study.name]
    chart = chart_of(result.data, figure)
    panels: list[Panel] = []
    for panel, finer in zip(chart.panels, marks_by_arm(result, part, figure), strict=True):
        series = [
            dataclasses.replace(line, marks=[choose(line, mark, finer) for mark in line.marks])
            for line in panel.series
        ]
        panels.append(dataclasses.replace(panel, series=series))
    return dataclasses.replace(chart, panels=panels)


def transformer(result: StudyResult) -> Chart:
    """The two controls have no finer grid, and get a star."""

    def choose(_: Series, mark: Mark, finer: dict[Position, Mark]) -> Mark:
        return finer.get(mark.x) or dataclasses.replace(mark, x=f"{mark.x}*")

    return refined(result, "fine", choose)


def large_batch(result: StudyResult) -> Chart:
    """Only the largest batch size has a finer grid."""
    largest = result.study.parts["largest"].settings["problem.batch_size"]

    def choose(line: Series, mark: Mark, finer: dict[Position, Mark]) -> Mark:
        return dataclasses.replace(finer[line.name], x=largest) if mark.x == largest else mark

    return refined(result, "largest", choose)


PAGE_FIGURES = {"transformer": transformer, "large-batch": large_batch}
