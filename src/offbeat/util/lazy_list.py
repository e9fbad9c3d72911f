"""A sequence whose items are created on first use."""

from collections.abc import Callable, Iterator


class LazyList[T]:
    """Calls `make(index)` at most once for each index in `range(length)`."""

    def __init__(self, length: int, make: Callable[[int], T]) -> None:
        self._items: list[T | None] = [None] * length
        self._make = make

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[T]:
        return (self[index] for index in range(len(self)))

    def __getitem__(self, index: int) -> T:
        if (item := self._items[index]) is None:
            item = self._items[index] = self._make(index % len(self))
        return item
