"""`offbeat replay DIR`: simulate a real run's recorded events, and compare the parameters."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from ...api import replay as replay_run
from ...experiments.saved import NO_MODEL_MESSAGE
from ...runs.files import require_finished
from ...system.shell import quote
from ...training.replay import replay_difference
from ..directories import require_unclaimed
from ..errors import UsageError, one_line, usage_errors
from ..output import print_summary
from ..parsers import command_parser, parse_command


def replay(options: Sequence[str]) -> int:
    """Run `offbeat replay` and return its exit code."""
    parser = command_parser("replay")
    parser.add_argument("directory", type=str, help="Directory written by `offbeat run`.")
    directory = Path(parse_command(parser, options).directory)
    require_unclaimed(directory)  # The journals of a run in progress are incomplete.
    with usage_errors():
        require_finished(directory)
    try:
        mode = json.loads((directory / "run.json").read_text(encoding="utf-8"))["mode"]
    except OSError, ValueError, KeyError, TypeError:
        raise UsageError(f"{directory / 'run.json'} is corrupt: the run mode is missing") from None
    if mode in ("loop", "predicted"):  # These modes record a user's script, without its model.
        raise UsageError(NO_MODEL_MESSAGE.format(directory))
    if mode != "processes":
        raise UsageError(
            f"{directory} contains a {mode} run; only real runs can be replayed. Repeat it with "
            f"`offbeat simulate --config {quote(directory / 'experiment.yaml')}`"
        )
    try:
        replayed = replay_run(directory)
        differs = replay_difference(replayed, directory) is not None  # `replay_run` has said how.
    except ValueError as error:
        raise UsageError(f"cannot replay {directory}: {one_line(error)}") from error
    print_summary(replayed, None, None)
    if replayed.error is not None:
        print(f"the replay reproduced the run's error: {one_line(replayed.error)}")
    if not differs:
        count = replayed.vector.numel()
        print(f"replayed {directory}: all {count:,} parameters are bitwise identical")
    return int(differs)
