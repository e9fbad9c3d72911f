"""Compiled separable costs: f(x) = mean over edges e of f_e(x_e).

An edge is one term of the objective, such as a sample, and depends on a few vertices. A vertex is
one coordinate of x or a block of them, such as a row of a factor or the label of a pixel. The
vertices of edge e are `vertices[begin(costs, e):end(costs, e)]`. Each kind of cost is a named tuple
of arrays in `kinds`, with functions for an edge's gradient and value. The training loops call the
functions of this module, so that one loop serves every kind.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numba.extending import overload

from .atomics import prefetch
from .compiling import compiled, part
from .kinds import (
    CutCosts,
    FactorCosts,
    LinearCosts,
    PerceptronCosts,
    cut_gradient,
    cut_value,
    factor_gradient,
    factor_value,
    linear_gradient,
    linear_value,
    perceptron_gradient,
    perceptron_value,
    projected_update,
)

ELEMENTS_PER_CACHE_LINE = 16
"""The number of 4-byte elements in a cache line."""


# These stubs are called only from compiled code. There, the overloads below replace each one with
# the implementation for the type of `costs`.


def width(costs: Any) -> int:
    """Return the number of coordinates per vertex."""
    raise NotImplementedError


def begin(costs: Any, edge: int) -> int:
    """Return the index of an edge's first vertex in `costs.vertices`."""
    raise NotImplementedError


def end(costs: Any, edge: int) -> int:
    """Return the index after an edge's last vertex in `costs.vertices`."""
    raise NotImplementedError


def gradient(costs: Any, edge: int, seen: Any, change: Any) -> bool:
    """Write the (sub)gradient of f_e to `change`, given the edge's coordinates in `seen`.

    Returns False if the gradient is known to be zero. `change` may then be left unchanged.
    """
    raise NotImplementedError


def value(costs: Any, edge: int, seen: Any) -> float:
    """Return f_e, given the edge's coordinates in `seen`."""
    raise NotImplementedError


def fetch(costs: Any, edge: int, x: Any) -> None:
    """Prefetch the data of an edge that will be processed soon."""
    raise NotImplementedError


def update(costs: Any, x: Any, first: int, change: Any, at: int, step: Any) -> None:
    """Update the vertex that starts at `x[first]` by `-step` times the block at `change[at]`."""
    raise NotImplementedError


def is_projected(costs: Any) -> bool:
    """Return whether `update` also projects the vertex onto a constraint set."""
    raise NotImplementedError


def _kind_of(costs: Any) -> type:
    """Return the named tuple class. In an overload, `costs` is a Numba type, not a value."""
    return costs.instance_class


@overload(width, strict=False)
def _width(costs: Any) -> Any:
    if _kind_of(costs) is FactorCosts:
        return lambda costs: costs.rank
    if _kind_of(costs) is CutCosts:
        return lambda costs: costs.ways
    return lambda costs: 1


@overload(begin, strict=False)
def _begin(costs: Any, edge: Any) -> Any:
    if _kind_of(costs) is FactorCosts:
        return lambda costs, edge: 2 * edge
    if _kind_of(costs) is PerceptronCosts:
        return lambda costs, edge: 0
    return lambda costs, edge: costs.offsets[edge]


@overload(end, strict=False)
def _end(costs: Any, edge: Any) -> Any:
    if _kind_of(costs) is FactorCosts:
        return lambda costs, edge: 2 * edge + 2
    if _kind_of(costs) is PerceptronCosts:
        return lambda costs, edge: len(costs.vertices)
    return lambda costs, edge: costs.offsets[edge + 1]


@overload(gradient, strict=False)
def _gradient(costs: Any, edge: Any, seen: Any, change: Any) -> Any:
    return {
        LinearCosts: linear_gradient,
        FactorCosts: factor_gradient,
        CutCosts: cut_gradient,
        PerceptronCosts: perceptron_gradient,
    }[_kind_of(costs)]


@overload(value, strict=False)
def _value(costs: Any, edge: Any, seen: Any) -> Any:
    return {
        LinearCosts: linear_value,
        FactorCosts: factor_value,
        CutCosts: cut_value,
        PerceptronCosts: perceptron_value,
    }[_kind_of(costs)]


@overload(fetch, strict=False)
def _fetch(costs: Any, edge: Any, x: Any) -> Any:
    if _kind_of(costs) is LinearCosts:
        return _fetch_sample
    if _kind_of(costs) is PerceptronCosts:
        return lambda costs, edge, x: None
    return _fetch_blocks


@overload(update, strict=False)
def _update(costs: Any, x: Any, first: Any, change: Any, at: Any, step: Any) -> Any:
    return {
        LinearCosts: _update_one,
        FactorCosts: _update_block,
        CutCosts: projected_update,
        PerceptronCosts: _update_one,
    }[_kind_of(costs)]


@overload(is_projected, strict=False)
def _projected(costs: Any) -> Any:
    if _kind_of(costs) is CutCosts:
        return lambda costs: True
    return lambda costs: False


def _fetch_sample(costs: Any, edge: Any, x: Any) -> None:
    # Prefetch the sample, because samples are read in random order. x is usually cached already.
    for k in range(costs.offsets[edge], costs.offsets[edge + 1], ELEMENTS_PER_CACHE_LINE):
        prefetch(costs.vertices, k)
        prefetch(costs.values, k)
        prefetch(costs.shrinkage, k)


def _fetch_blocks(costs: Any, edge: Any, x: Any) -> None:
    for k in range(begin(costs, edge), end(costs, edge)):
        prefetch(x, costs.vertices[k] * width(costs))


def _update_one(costs: Any, x: Any, first: Any, change: Any, at: Any, step: Any) -> None:
    x[first] -= step * change[at]


def _update_block(costs: Any, x: Any, first: Any, change: Any, at: Any, step: Any) -> None:
    for k in range(width(costs)):
        x[first + k] -= step * change[at + k]


@part
def read_edge(costs: Any, edge: int, x: Any, seen: Any) -> None:
    """Read the coordinates of the edge's vertices into `seen`."""
    per_vertex, vertices = width(costs), costs.vertices[begin(costs, edge) : end(costs, edge)]
    if per_vertex == 1:
        # Without this special case the read takes 50% longer, and reads and updates dominate.
        for j in range(len(vertices)):
            seen[j] = x[vertices[j]]
        return
    for j in range(len(vertices)):
        for k in range(per_vertex):
            seen[j * per_vertex + k] = x[vertices[j] * per_vertex + k]


@compiled
def _largest_edge_size(costs: Any, edges: int) -> int:
    """Return the number of coordinates in the largest edge."""
    most_vertices = 0
    for edge in range(edges):
        most_vertices = max(most_vertices, end(costs, edge) - begin(costs, edge))
    return most_vertices * width(costs)


@compiled
def objective(costs: Any, edges: int, x: Any) -> float:
    """Return f(x), the mean of f_e over all edges."""
    seen = np.empty(_largest_edge_size(costs, edges), x.dtype)
    total = 0.0
    for edge in range(edges):
        read_edge(costs, edge, x, seen)
        total += value(costs, edge, seen)
    return total / edges
