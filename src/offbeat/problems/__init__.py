"""Training problems: a model, its data, a loss and evaluation metrics.

Start with `problem.py`.
"""

from offbeat.problems.batch import call_model
from offbeat.problems.cifar import CIFAR10, CIFAR100
from offbeat.problems.classification import Classification
from offbeat.problems.datasets import DatasetSplit, StreamSplit
from offbeat.problems.digits import Digits
from offbeat.problems.evaluation import evaluate_model
from offbeat.problems.images import crop_and_flip
from offbeat.problems.least_squares import LeastSquares
from offbeat.problems.libsvm import LIBSVM
from offbeat.problems.minibatches import Batches
from offbeat.problems.mnist import MNIST, FashionMNIST
from offbeat.problems.objective import Objective
from offbeat.problems.partition import (
    IID,
    AllData,
    ByGroup,
    ByLabel,
    Dirichlet,
    Partition,
    shard,
    top_up,
)
from offbeat.problems.problem import Data, DataError, Problem, Summary
from offbeat.problems.samples import Samples, Split
from offbeat.problems.supervised import Supervised
from offbeat.problems.tasks.causal_lm import CausalLM
from offbeat.problems.tasks.image_folder import ImageFolder
from offbeat.problems.tasks.sparse_regression import SparseRegression
from offbeat.problems.tasks.tabular import CSV
from offbeat.problems.tasks.translation import Translation
from offbeat.problems.text import CharacterText

PROBLEMS: dict[str, type[Problem]] = {
    problem.__name__: problem
    for problem in (
        Digits,
        LeastSquares,
        MNIST,
        FashionMNIST,
        CIFAR10,
        CIFAR100,
        LIBSVM,
        CharacterText,
        Translation,
        CausalLM,
        ImageFolder,
        CSV,
        SparseRegression,
    )
}
"""Problems available by name in config files and on the command line."""

__all__ = [
    "CIFAR10",
    "CIFAR100",
    "CSV",
    "IID",
    "LIBSVM",
    "MNIST",
    "PROBLEMS",
    "AllData",
    "Batches",
    "ByGroup",
    "ByLabel",
    "CausalLM",
    "CharacterText",
    "Classification",
    "Data",
    "DataError",
    "DatasetSplit",
    "Digits",
    "Dirichlet",
    "FashionMNIST",
    "ImageFolder",
    "LeastSquares",
    "Objective",
    "Partition",
    "Problem",
    "Samples",
    "SparseRegression",
    "Split",
    "StreamSplit",
    "Summary",
    "Supervised",
    "Translation",
    "call_model",
    "crop_and_flip",
    "evaluate_model",
    "shard",
    "top_up",
]
