"""Studies: declarative experiments that test stated claims over several seeds.

A study has parts, and each part is a grid. A point has one value for each axis of the grid, and a
cell is the run of one point with one seed. Arms are the named variants that a part compares. A
measure is a number computed from a run, and a claim compares measures between points.

Start with `schema.py`.
"""

from .adapting.cost import estimate_cost
from .adapting.own_problem import for_own_problem
from .claims import Finding, Verdict
from .entry import ranking, run_entry
from .execute import run_study
from .loading import load_study, study_names
from .results import StudyResult
from .saved import load_results
from .schema import SCALES, Study, StudyError
from .validation import check_study

__all__ = [
    "SCALES",
    "Finding",
    "Study",
    "StudyError",
    "StudyResult",
    "Verdict",
    "check_study",
    "estimate_cost",
    "for_own_problem",
    "load_results",
    "load_study",
    "ranking",
    "run_entry",
    "run_study",
    "study_names",
]
