"""Studies: declarative experiments that test stated claims over several seeds."""

from .claims import Finding, Verdict
from .execute import run_study
from .loading import load_study, study_names
from .results import StudyResult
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
    "load_study",
    "run_study",
    "study_names",
]
