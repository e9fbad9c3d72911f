"""Hogwild! as published: multithreaded SGD on sparse separable cost functions.

A sparse update takes less than a microsecond, so gradients and training loops are compiled with
Numba instead of using PyTorch. PyTorch models are trained by `offbeat.methods.Hogwild`, and
`count_collisions` counts their collisions.

As in the paper, a problem is a hypergraph. An edge is one term of the objective, such as a sample,
and its vertices are the coordinates of the parameters x, or blocks of them, that the term uses.
`train` runs real threads on a problem, and `simulate` runs any number of workers in virtual time.

Start with `training.py`.
"""

from .completion import MatrixCompletion
from .cut import GraphCut, cut_instance
from .graphs import Graph
from .hypergraph import Hypergraph, Sparsity, circulant, pattern_for, random_edges
from .linear import Samples, SparseLeastSquares, SparseLogistic, SparseSVM, linear_instance
from .models import ModelCollisions, count_collisions
from .outcome import Collisions, Epoch, Outcome, load, save
from .perceptron import Perceptron, perceptron_instance
from .problem import Instance, SparseProblem
from .schemes import ABOUT, SCHEMES, UNWATCHED, Scheme, Settings
from .simulated import AccessTimes, simulate
from .theory import Conditions, step_size, updates
from .threads import train
from .training import Diverged

PROBLEMS: dict[str, type[SparseProblem]] = {
    problem.__name__: problem
    for problem in (
        SparseSVM,
        SparseLogistic,
        SparseLeastSquares,
        MatrixCompletion,
        GraphCut,
        Perceptron,
    )
}
"""The problems available on the command line."""

__all__ = [
    "ABOUT",
    "PROBLEMS",
    "SCHEMES",
    "UNWATCHED",
    "AccessTimes",
    "Collisions",
    "Conditions",
    "Diverged",
    "Epoch",
    "Graph",
    "GraphCut",
    "Hypergraph",
    "Instance",
    "MatrixCompletion",
    "ModelCollisions",
    "Outcome",
    "Perceptron",
    "Samples",
    "Scheme",
    "Settings",
    "SparseLeastSquares",
    "SparseLogistic",
    "SparseProblem",
    "SparseSVM",
    "Sparsity",
    "circulant",
    "count_collisions",
    "cut_instance",
    "linear_instance",
    "load",
    "pattern_for",
    "perceptron_instance",
    "random_edges",
    "save",
    "simulate",
    "step_size",
    "train",
    "updates",
]
