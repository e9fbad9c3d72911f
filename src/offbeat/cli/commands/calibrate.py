"""`offbeat calibrate`: measure machines or a saved run, and write a file for `--cluster`."""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Sequence
from pathlib import Path

from jsonargparse import ArgumentParser, Namespace

from ...calibration import Calibration, fit_run
from ...cluster import Cluster
from ...cluster.units import format_seconds, parse_seconds
from ...compression import Compressor
from ...experiments.config import DEFAULTS, build, experiment_parser, resolve
from ...experiments.experiment import Budget
from ...experiments.parsing.argparse_private import actions_of
from ...experiments.parsing.command_options import (
    COMMAND_DEFAULTS,
    EXPERIMENT_FIELDS,
    read_arguments,
)
from ...methods import AllReduceSGD
from ...real.rendezvous.launchers import current_launcher, local_rank
from ...runs.run import load_run
from ...system.platforms import require_linux
from ...system.shell import quote
from ...util.errors import RunError
from ...util.files import check_writable
from ...util.notices import say
from ..errors import UsageError, one_line, usage_errors, writing
from ..main import is_safe_to_fork
from ..output import print_named_lines
from ..parsers import HelpFormatter
from ..spec import build_from_spec
from ..training import build_and_check_setup

USED_FIELDS = ("problem", "optimizer", "seed", "threads", "device")
"""The fields of an experiment that affect the measurements."""
HIDDEN_FIELDS = ("cluster", "budget")
"""Fields that a config file may set but options may not. Only the number of workers is used."""
SKIPPED = [name for name in EXPERIMENT_FIELDS if name not in (*USED_FIELDS, *HIDDEN_FIELDS)]
"""The remaining fields, which have no options and are ignored in a config file."""
COST_UNITS = {
    "optimizer": "per step",
    "average": "per model averaged",
    "transfer": "of compute lost per model exchanged",
    "compress": "per model",
    "decompress": "per model",
}
"""The measured times that the summary lists, each with the words that follow its value."""


def calibrate(options: Sequence[str]) -> int:
    """Run `offbeat calibrate` and return its exit code."""
    parser = _parser()
    # Accept a training config as it is. Ignore its `out`, which names a run directory.
    ignored = [*SKIPPED, *COMMAND_DEFAULTS]
    with usage_errors():
        arguments = read_arguments(parser, options, ignored)
        parsed = resolve(parser, arguments, DEFAULTS | {"cluster": {"workers": 2}}, ignored)
    # `--workers` is read as `cluster.workers`. Change it back, so that the checks below allow it.
    given = ["workers" if name == "cluster.workers" else name for name, _ in arguments.options]
    for name in ["config", *given] if arguments.files else given:
        if parsed.run is not None and name not in ("run", "out", "overwrite"):
            raise UsageError(f"--{name} does not apply to a saved run; remove it or {parsed.run}")
        if name.startswith(HIDDEN_FIELDS):
            raise UsageError(f"--{name} does not apply to calibration; use --workers and --seconds")
    try:
        result = _measure(parser, parsed, given) if parsed.run is None else _fit_saved(parsed)
    except RunError as error:
        say(one_line(error))
        return 1
    if result is not None:
        out = Path(parsed.out).expanduser()
        print_named_lines(_summary_rows(result))
        out.parent.mkdir(parents=True, exist_ok=True)
        result.save(out)
        print_named_lines(
            [("saved in", str(out)), ("next", f"offbeat plan --cluster {quote(out)}")]
        )
    return 0


def is_launched_rank() -> bool:
    """Return whether a launcher such as torchrun started this process."""
    return all(name in os.environ for name in current_launcher().required)


def _parser() -> ArgumentParser:
    parser = experiment_parser("offbeat calibrate", formatter_class=HelpFormatter, skip=SKIPPED)
    parser.description = "Under torchrun, srun or mpirun, each rank is one worker."
    for action in actions_of(parser):
        if action.dest.startswith(HIDDEN_FIELDS):
            action.help = argparse.SUPPRESS
    for name, group in (parser.groups or {}).items():
        if name.startswith(HIDDEN_FIELDS):
            group.description = None  # The help omits a group that has nothing to show.
    add = parser.add_argument
    add("run", nargs="?", metavar="DIR", help="Fit to this real run instead of measuring.")
    add("--out", type=str, default="cluster.yaml", help="Cluster file to write.")
    add("--overwrite", action="store_true", help="Replace the file if it exists.")
    add("--seconds", type=float | str, default=50, help="Approximate time to measure for.")
    add("--timeout", type=float | str, default=600, help="Seconds to wait for another rank.")
    add("--compressor", type=str | None, help='Also time a compressor: "TopK(fraction=0.01)".')
    return parser


def _require_writable(parsed: Namespace) -> None:
    out = Path(parsed.out).expanduser()
    if parsed.out.endswith("/") or (out.exists() and not out.is_file()):
        raise UsageError(f"--out {parsed.out!r} is not a regular file; name one, like cluster.yaml")
    if out.exists() and not parsed.overwrite:
        raise UsageError(f"{out} already exists; choose another --out, or add --overwrite")
    with writing(out):
        folder = next(parent for parent in out.absolute().parents if parent.exists())
        check_writable(folder)


def _fit_saved(parsed: Namespace) -> Calibration:
    _require_writable(parsed)
    with usage_errors():
        return fit_run(load_run(parsed.run))


def _measure(parser: ArgumentParser, parsed: Namespace, given: Sequence[str]) -> Calibration | None:
    """Measure with the launcher's ranks, or else with new local processes.

    Return the calibration, or None on ranks other than 0. `given` names the options that were set.
    """
    with usage_errors(RunError):
        require_linux("offbeat calibrate")
    # Imported here, so that fitting a saved run also works on platforms other than Linux.
    from ...calibration.job import Options, calibrate_launched, calibrate_locally
    from ...real.host.devices import own_device
    from ...real.processes.coordination.processes import require_fits_one_machine
    from ...real.processes.spawning.pickling import require_sendable
    from ...real.rendezvous import torchrun
    from ...real.rendezvous.rendezvous import join_job
    from ...system.forks import start_fork_server_early
    from ...training.validation import require_device
    from ..machines.credentials import read_access_options

    launched = is_launched_rank()
    with usage_errors(RunError):
        options = Options(
            seconds=parse_seconds(parsed.seconds, "--seconds"),
            timeout=parse_seconds(parsed.timeout, "--timeout"),
            compressor=build_from_spec(parsed.compressor, Compressor)
            if parsed.compressor
            else None,
        )
        # An experiment needs a method and a budget, which are placeholders here.
        cluster, budget = Cluster(workers=parsed.cluster.workers), Budget(seconds=options.seconds)
        experiment = build(parser, parsed, method=AllReduceSGD(), cluster=cluster, budget=budget)
        require_device(own_device(experiment.device, local_rank()))
        if not launched:
            torchrun.require_alone()
            require_fits_one_machine(experiment)
            require_sendable(experiment)

    def check_output_and_announce() -> None:
        _require_writable(parsed)
        say(f"calibrating for up to about {options.seconds:g} s")

    if launched:
        access = read_access_options()
        rank = join_job(options.timeout, access)
        rank.require_same_secret(access)
        if "workers" in given and cluster.workers != rank.size:
            raise UsageError(
                f"--workers is {cluster.workers}, but the launcher started {rank.size} ranks; "
                "remove --workers"
            )
        if rank.rank == 0:
            # Check only after the rendezvous, so that the other ranks notice if this fails.
            check_output_and_announce()
        result = calibrate_launched(experiment, options, rank)
        return result if rank.rank == 0 else None
    if is_safe_to_fork():
        start_fork_server_early(experiment.device, experiment.problem.imports)
    # Build the model once to report errors early, unless that would hold an accelerator's memory.
    if experiment.device == "cpu":
        build_and_check_setup(experiment)
    check_output_and_announce()
    return calibrate_locally(experiment, options)


def _summary_rows(result: Calibration) -> list[tuple[str, str]]:
    cluster, settings = result.cluster, result.settings
    compute = settings["compute"]
    backward = f", {cluster.backward:.0%} in backward" if cluster.backward else ""
    lines = [
        ("source", result.source),
        ("model", f"{sum(map(math.prod, cluster.shapes)):,} parameters"),
        ("workers", str(cluster.workers)),
        ("gradient", f"{format_seconds(compute.seconds)}, sigma {compute.sigma:.2f}{backward}"),
    ]
    for rank, factor in cluster.slow.items():
        lines.append(("", f"{format_seconds(factor * compute.seconds)} on worker {rank}"))
    for name, unit in COST_UNITS.items():
        if (seconds := settings.get(f"{name}_seconds")) is not None:
            lines.append((name, f"{format_seconds(seconds)} {unit}"))
    if "latency" in settings:
        lines.append(("latency", format_seconds(settings["latency"])))
    if "bandwidth" in settings:
        lines.append(("bandwidth", _speed_text(settings["bandwidth"])))
    for rank, link in cluster.access.items():
        up, down = (_speed_text(rate or cluster.bandwidth) for rate in (link.up, link.down))
        lines.append(("", f"{up} up and {down} down on worker {rank}"))
    if backbone := cluster.backbone:
        latency = format_seconds(backbone.latency)
        link = f"{_speed_text(backbone.bandwidth)} and {latency} more latency"
        lines.append(("backbone", f"{link} between {len(cluster.sites) + 1} sites"))
    return lines + [("note", note) for note in result.notes]


def _speed_text(bandwidth: float) -> str:
    mbit = 8e-6 * bandwidth
    return f"{mbit / 1e3:,.2f} Gbit/s" if mbit > 999 else f"{mbit:.3g} Mbit/s"
