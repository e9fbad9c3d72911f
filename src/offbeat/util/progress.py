"""Progress bars for `progress=True`. Plain text, so notebooks need no widget extension."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

_FORMAT = "{desc}: {percentage:3.0f}%|{bar}| {elapsed} elapsed, {remaining} remaining{postfix}"


def progress_bar(label: str, total: float) -> Any:
    """Return a tqdm bar on standard error that shows the elapsed and remaining time."""
    from tqdm import tqdm

    return tqdm(desc=label, total=total, bar_format=_FORMAT, miniters=0)


@contextmanager
def count_runs(
    progress: Callable[[str], None] | bool | None, label: str, total: int
) -> Generator[Callable[[str], None]]:
    """Turn a `progress` argument into a callback that takes the name of each finished run."""
    if progress is not True:
        yield progress if callable(progress) else lambda _: None
        return
    with progress_bar(label, total) as bar:

        def advance(name: str) -> None:
            bar.set_postfix_str(f"run {bar.n + 1} of {total}: {name}", refresh=False)
            bar.update()

        yield advance
