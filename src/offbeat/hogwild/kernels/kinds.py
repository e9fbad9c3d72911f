"""Data layouts, gradients and values for each kind of separable cost.

The objective is the mean of one term f_e per edge e, such as a sample. Each function receives in
`seen` a copy of the coordinates of x that the edge uses. A `*_value` function returns f_e. A
`*_gradient` function writes its gradient to `change`, and returns False if it is known to be zero.
The training loops reach them through the module `costs`, which dispatches by kind at compile time.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .compiling import part

HINGE, LOGISTIC, SQUARED = 0, 1, 2


class LinearCosts(NamedTuple):
    """f_e(x) = loss(score; y_e) + sum over u in e of shrinkage_eu x_u^2 / 2; score = sum z_eu x_u.

    hinge: max(0, 1 - y score); logistic: log(1 + exp(-y score)); squared: (score - y)^2 / 2.
    """

    offsets: NDArray[np.int64]  # (|E| + 1,)
    vertices: NDArray[np.int32]  # (entries,)
    values: NDArray[Any]  # (entries,) z
    shrinkage: NDArray[Any]  # (entries,)
    labels: NDArray[Any]  # (|E|,) y; -1 or 1 for hinge and logistic
    loss: int  # HINGE, LOGISTIC or SQUARED
    penalized: bool  # whether any shrinkage is not 0


class FactorCosts(NamedTuple):
    """f_e(L, R) = (L_u . R_v - Z_e)^2 + (shrinkage_u |L_u|^2 + shrinkage_v |R_v|^2) / 2."""

    vertices: NDArray[np.int32]  # (2 |E|,) u and v of each edge; the columns come after the rows
    ratings: NDArray[Any]  # (|E|,) Z
    shrinkage: NDArray[Any]  # (vertices,)
    rank: int


class CutCosts(NamedTuple):
    """f_e(x) = w_e |x_u - x_v|_1, or w_e |x_u - label|_1 for an edge to a terminal.

    Each x_v is a point of the simplex with a corner per label, onto which it is projected after
    every step.
    """

    offsets: NDArray[np.int64]  # (|E| + 1,)
    vertices: NDArray[np.int32]
    weights: NDArray[Any]  # (|E|,)
    terminals: NDArray[np.int32]  # (|E|,) the label of an edge's terminal; -1 where it has none
    ways: int  # the number of labels


class PerceptronCosts(NamedTuple):
    """f_e(x) = cross-entropy of a network with one hidden layer of ReLUs; e touches all of x."""

    inputs: NDArray[Any]  # (|E|, features)
    labels: NDArray[np.int64]  # (|E|,)
    vertices: NDArray[np.int32]  # (d,) 0, 1, ..., d - 1: the vertices of every edge
    hidden: int
    classes: int


Costs = LinearCosts | FactorCosts | CutCosts | PerceptronCosts


def linear_gradient(costs: Any, edge: Any, seen: Any, change: Any) -> Any:
    # Avoid slices, whose reference counts all threads would update at every edge. Use unsigned
    # indices, because handling negative ones prevents vectorization.
    first = np.uint64(costs.offsets[edge])
    size = np.uint64(costs.offsets[edge + 1]) - first
    score = seen[0] * 0  # A zero with the dtype of x.
    for k in range(size):
        score += costs.values[first + k] * seen[k]
    slope = _loss_slope(costs.loss, costs.labels[edge], score)
    may_be_nonzero = size > 0 and (slope != 0 or costs.penalized)
    if may_be_nonzero:
        for k in range(size):
            change[k] = slope * costs.values[first + k] + costs.shrinkage[first + k] * seen[k]
    return may_be_nonzero


def linear_value(costs: Any, edge: Any, seen: Any) -> Any:
    first, last = costs.offsets[edge], costs.offsets[edge + 1]
    score, penalty = 0.0, 0.0
    for k in range(last - first):
        score += costs.values[first + k] * seen[k]
        penalty += costs.shrinkage[first + k] * seen[k] * seen[k] / 2
    margin = costs.labels[edge] * score
    if costs.loss == HINGE:
        return max(0.0, 1 - margin) + penalty
    if costs.loss == LOGISTIC:
        # This form keeps the exponential from overflowing for large margins of either sign.
        return math.log1p(math.exp(-abs(margin))) + max(0.0, -margin) + penalty
    return (score - costs.labels[edge]) ** 2 / 2 + penalty


@part
def _loss_slope(loss: Any, label: Any, score: Any) -> Any:
    """Return the derivative of the loss with respect to the score."""
    margin = label * score
    if loss == HINGE:
        return -label if margin < 1 else label * 0
    if loss == LOGISTIC:
        return -label / (1 + math.exp(margin))
    return score - label


def factor_gradient(costs: Any, edge: Any, seen: Any, change: Any) -> Any:
    # `seen` and `change` hold the entries for L_u, and then those for R_v.
    rank = costs.rank
    row, column = costs.vertices[2 * edge], costs.vertices[2 * edge + 1]
    error = -costs.ratings[edge]
    for k in range(rank):
        error += seen[k] * seen[rank + k]
    for k in range(rank):
        change[k] = 2 * error * seen[rank + k] + costs.shrinkage[row] * seen[k]
        change[rank + k] = 2 * error * seen[k] + costs.shrinkage[column] * seen[rank + k]
    return True


def factor_value(costs: Any, edge: Any, seen: Any) -> Any:
    rank = costs.rank
    row, column = costs.vertices[2 * edge], costs.vertices[2 * edge + 1]
    error, l_square, r_square = -float(costs.ratings[edge]), 0.0, 0.0
    for k in range(rank):
        error += seen[k] * seen[rank + k]
        l_square += seen[k] * seen[k]
        r_square += seen[rank + k] * seen[rank + k]
    return error**2 + (costs.shrinkage[row] * l_square + costs.shrinkage[column] * r_square) / 2


def cut_gradient(costs: Any, edge: Any, seen: Any, change: Any) -> Any:
    # `k == terminal` is coordinate k of the corner at which the terminal is fixed.
    ways, terminal, is_nonzero = costs.ways, costs.terminals[edge], False
    for k in range(ways):
        if terminal >= 0:
            change[k] = costs.weights[edge] * np.sign(seen[k] - (k == terminal))
        else:
            change[k] = costs.weights[edge] * np.sign(seen[k] - seen[ways + k])
            change[ways + k] = -change[k]
        is_nonzero = is_nonzero or change[k] != 0
    return is_nonzero


def cut_value(costs: Any, edge: Any, seen: Any) -> Any:
    ways, terminal, distance = costs.ways, costs.terminals[edge], 0.0
    for k in range(ways):
        other_end = 1.0 * (k == terminal) if terminal >= 0 else seen[ways + k]
        distance += abs(seen[k] - other_end)
    return costs.weights[edge] * distance


def projected_update(costs: Any, x: Any, first: Any, change: Any, at: Any, step: Any) -> None:
    """Subtract `step * change[at:]` from the vertex at `x[first]`; project it onto the simplex."""
    moved = np.empty(costs.ways, x.dtype)
    for k in range(costs.ways):
        moved[k] = x[first + k] - step * change[at + k]
    project(moved)
    for k in range(costs.ways):
        x[first + k] = moved[k]


@part
def project(point: Any) -> None:
    """Project `point` (k,) in place onto the simplex of nonnegative vectors that sum to 1.

    Source: Duchi et al., "Efficient Projections onto the l1-Ball for Learning in High Dimensions",
    ICML 2008, figure 1.
    """
    ordered = np.empty_like(point)
    for k in range(len(point)):
        # Insertion sort: there are few elements, and Numba's sort takes seconds to compile.
        at = k
        while at > 0 and ordered[at - 1] < point[k]:
            ordered[at] = ordered[at - 1]
            at -= 1
        ordered[at] = point[k]
    total, threshold = 0.0, 0.0
    for k in range(len(ordered)):
        total += ordered[k]
        if ordered[k] - (total - 1) / (k + 1) > 0:
            threshold = (total - 1) / (k + 1)
    for k in range(len(point)):
        point[k] = max(0.0, point[k] - threshold)


def perceptron_gradient(costs: Any, edge: Any, seen: Any, change: Any) -> Any:
    # x holds the first layer's weights and biases, then the second layer's weights and biases.
    features, hidden, classes = costs.inputs.shape[1], costs.hidden, costs.classes
    first_bias = hidden * features
    second_weights = first_bias + hidden
    second_bias = second_weights + classes * hidden
    activations, probabilities = _perceptron_forward(costs, edge, seen)
    hidden_gradient = np.zeros(hidden, seen.dtype)
    for c in range(classes):
        error = probabilities[c] - (c == costs.labels[edge])
        change[second_bias + c] = error
        for h in range(hidden):
            change[second_weights + c * hidden + h] = error * activations[h]
            hidden_gradient[h] += error * seen[second_weights + c * hidden + h]
    for h in range(hidden):
        error = hidden_gradient[h] if activations[h] > 0 else hidden_gradient[h] * 0
        change[first_bias + h] = error
        for f in range(features):
            change[h * features + f] = error * costs.inputs[edge, f]
    return True


def perceptron_value(costs: Any, edge: Any, seen: Any) -> Any:
    _, probabilities = _perceptron_forward(costs, edge, seen)
    return -math.log(max(probabilities[costs.labels[edge]], 1e-30))


@part
def _perceptron_forward(costs: Any, edge: Any, seen: Any) -> Any:
    """Return a sample's hidden activations (hidden,) and class probabilities (classes,)."""
    features, hidden, classes = costs.inputs.shape[1], costs.hidden, costs.classes
    first_bias = hidden * features
    second_weights = first_bias + hidden
    second_bias = second_weights + classes * hidden
    activations, scores = np.empty(hidden, seen.dtype), np.empty(classes, seen.dtype)
    for h in range(hidden):
        total = seen[first_bias + h]
        for f in range(features):
            total += seen[h * features + f] * costs.inputs[edge, f]
        activations[h] = max(total, total * 0)
    for c in range(classes):
        scores[c] = seen[second_bias + c]
        for h in range(hidden):
            scores[c] += seen[second_weights + c * hidden + h] * activations[h]
    # Explicit loops, because whole-array functions are slow to compile.
    top = scores[0]
    for c in range(1, classes):
        top = max(top, scores[c])
    for c in range(classes):
        scores[c] = math.exp(scores[c] - top)
    return activations, scores / scores.sum()
