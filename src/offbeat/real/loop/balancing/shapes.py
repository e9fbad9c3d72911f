"""Tell from the shapes of a step's tensors whether they hold a batch of the expected size.

It is not known which dimension holds the samples, and in a batch of graphs, none does. So `Shapes`
first learns which dimensions are constant while the batches are equal.
"""

from __future__ import annotations

from collections.abc import Sequence

Shape = tuple[int, ...]
_Lengths = dict[tuple[int, int], int]
"""The length of each dimension, by the number of the tensor and of the dimension."""


class Shapes:
    """The constant dimensions of some tensors, such as a model's inputs."""

    def __init__(self) -> None:
        self._batch_size = 0
        self._constant: dict[Shape, _Lengths] = {}
        """Each sequence of tensors has its own entry, which is keyed by their `ndim`."""

    def learn(self, shapes: Sequence[Shape], batch_size: int) -> None:
        self._batch_size = self._batch_size or batch_size
        if batch_size == self._batch_size:
            key, lengths = tuple(map(len, shapes)), _lengths(shapes)
            self._constant[key] = dict(self._constant.get(key, lengths).items() & lengths.items())

    def fit(self, shapes: Sequence[Shape], batch_size: int) -> bool | None:
        """Return whether a dimension has followed the batch size, or None if none has to."""
        constant, lengths = self._constant.get(tuple(map(len, shapes)), {}), _lengths(shapes)
        equal_size = self._batch_size
        if any(lengths.get(k, 0) * equal_size == old * batch_size for k, old in constant.items()):
            return True
        for (_, dimension), old in constant.items():
            # A length of 1 or 2, such as that of a graph's edge list, is not a piece of the batch.
            is_piece = old > 2 and equal_size % old == 0
            if dimension == 0 and (is_piece or old % equal_size == 0):
                return False
        return None


def _lengths(shapes: Sequence[Shape]) -> _Lengths:
    return {
        (number, dimension): length
        for number, shape in enumerate(shapes)
        for dimension, length in enumerate(shape)
        if length
    }
