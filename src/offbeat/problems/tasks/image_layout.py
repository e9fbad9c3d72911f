"""Find the splits, classes and image files in the directory of an `ImageFolder` problem.

The directory holds either classes (`cat/1.jpg`) or splits that hold classes (`train/cat/1.jpg`).
Splits are returned in the order training, validation, test. `[root]` means that there are none.
"""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from offbeat.problems.problem import DataError
from offbeat.problems.tasks.common import note

EXTENSIONS = (
    ".jpg",
    ".jpeg",
    ".jfif",
    ".png",
    ".bmp",
    ".gif",
    ".webp",
    ".tif",
    ".tiff",
    ".ppm",
    ".pgm",
    ".avif",
)
_SPLIT_NAMES = (("train", "training"), ("val", "valid", "validation"), ("test", "testing"))
_SPLIT_WORDS = ("train(ing)?", "val|valid|validation|dev", "test(ing)?|eval|evaluation")
_SPLITS_REMEDY = "set problem.splits to the training, validation and test directories, or to []"


def named_splits(root: Path) -> list[Path]:
    """Return the training, validation and test directories that exist, by their exact names."""
    train, *others = (
        [folder for folder in folders(root) if folder.name.lower() in names]
        for names in _SPLIT_NAMES
    )
    # "train" may be a class, next to "bus". As a split, it has other splits or subdirectories.
    if not (train and (any(others) or folders(train[0]))):
        return [root]
    return [matches[0] for matches in (train, *others) if matches]


def find_splits(root: Path) -> list[Path]:
    """Return the split directories, found by their names or by containing the same classes.

    Raises:
        DataError: if directories look like splits, but their names do not identify them.
    """
    root = skip_wrappers(root)
    children = folders(root)
    if (exact := named_splits(root)) != [root]:
        # If only `train` has an exact name, look for others with names such as `test_set`.
        chosen = exact if len(exact) > 1 else _splits_by_words(children, exact) or exact
    else:
        # No name is exact. Splits such as seg_train and seg_test still contain the same classes.
        classes = {
            f: {c.name for c in folders(skip_wrappers(f))} for f in children if not _has_images(f)
        }
        largest = max(classes.values(), key=len, default=set[str]())
        # A directory looks like a split if it has more than half of the largest set of classes.
        alike = [
            folder
            for folder, names in classes.items()
            if len(largest) > 1 and 2 * len(names & largest) > len(largest)
        ]
        # The children are classes if one holds images, or if fewer than two (or half) are alike.
        if len(alike) < 2 or any(map(_has_images, children)) or 2 * len(alike) < len(children):
            return [root]
        if not (chosen := _splits_by_words(children, alike)):
            raise DataError(
                f"{alike[0]} and {alike[1]} both contain {', '.join(sorted(largest)[:3])}, so they "
                f"may be splits or classes; {_SPLITS_REMEDY} if they are classes"
            )
    if others := [folder.name for folder in children if folder not in chosen]:
        note(f"ignoring {', '.join(others)} in {root}; set problem.splits to choose directories")
    return chosen


def _splits_by_words(children: Sequence[Path], train_candidates: Sequence[Path]) -> list[Path]:
    """Order splits by words in their names, as in seg_train, or return [] if that is ambiguous.

    The training directory must be one of `train_candidates`.
    """

    def has_word(folder: Path, pattern: str) -> bool:
        words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", folder.name)  # Also splits TrainSet.
        return any(re.fullmatch(f"({pattern})(s|set|data)?", word.lower()) for word in words)

    train, *others = ([f for f in children if has_word(f, pattern)] for pattern in _SPLIT_WORDS)
    chosen = [folder for matches in (train, *others) for folder in matches]
    # Require one training directory, at most one for each other split, and none in two splits.
    is_clear = len(train) == 1 and max(map(len, others)) <= 1 and len(set(chosen)) == len(chosen)
    return chosen if is_clear and train[0] in train_candidates else []


def skip_wrappers(root: Path) -> Path:
    """Descend through wrapper directories with one subdirectory, as left by extracted archives."""
    while len(inner := folders(root)) == 1 and not inner[0].is_symlink():
        if _has_images(inner[0]) or not folders(inner[0]):
            break
        root = inner[0]
    return root


def _has_images(folder: Path) -> bool:
    return any(entry.name.lower().endswith(EXTENSIONS) for entry in _entries(folder))


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as entries:
            return [entry for entry in entries if not entry.name.startswith((".", "__MACOSX"))]
    except OSError as error:
        raise DataError(f"cannot read image directory {folder}: {error.strerror}") from error


def folders(root: Path) -> list[Path]:
    """Return the subdirectories that are not hidden, in sorted order."""
    return [root / name for name in sorted(e.name for e in _entries(root) if e.is_dir())]


def image_files(folder: Path) -> Iterator[str]:
    """Yield the image files at any depth below a directory."""
    for entry in _entries(folder):
        if not entry.is_dir():
            if entry.name.lower().endswith(EXTENSIONS):
                yield entry.path
        # Skip a link to a parent directory, which would recurse forever.
        elif not (entry.is_symlink() and any(p.samefile(entry) for p in Path(entry).parents)):
            yield from image_files(Path(entry))
