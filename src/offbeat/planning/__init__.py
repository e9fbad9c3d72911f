"""Predict which method trains a model of a given size fastest on a given cluster.

Start with `planner.py`.
"""

from .hugging_face import model_settings
from .loss import LossEstimate
from .planner import default_methods, plan
from .prediction import Prediction, predict
from .results import Baseline, MapCell, Plan, Row, Suggestion

__all__ = [
    "Baseline",
    "LossEstimate",
    "MapCell",
    "Plan",
    "Prediction",
    "Row",
    "Suggestion",
    "default_methods",
    "model_settings",
    "plan",
    "predict",
]
