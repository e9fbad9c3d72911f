"""Each command's synopsis, examples and common options, shown by `-h` and atop `--help`.

Examples must work from an installed wheel, so they use no files from the repository. This module
does not import torch, which keeps `offbeat --help` fast.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile


@dataclass(frozen=True, kw_only=True)
class CommandHelp:
    """Introductory help for one command.

    Args:
        summary: One sentence, also shown in the list of commands.
        synopsis: The usage line after the command name.
        examples: Arguments of example invocations.
        common: Descriptions of the most used options, keyed by the option with a sample value.
            Empty if the full help fits on one screen; `-h` then shows that.
    """

    summary: str
    synopsis: str
    examples: Sequence[str]
    common: Mapping[str, str] = field(default_factory=dict[str, str])


_METHOD = {"--method ADPSGD": "Training method; see `offbeat methods`."}
_CLUSTER = {"--cluster one-straggler": "Simulated cluster; see `offbeat clusters`."}
_TRAINING = {
    "--workers 4": "Number of workers.",
    "--problem Digits": "Model and data; see `offbeat problems`.",
    "--problem.batch_size 32": "Batch size per worker.",
    "--optimizer AdamW": "Optimizer from torch.optim or offbeat.optim.",
    "--optimizer.lr 0.01": "Learning rate.",
    "--budget.samples 60000": "Stop after this many samples over all workers.",
    "--budget.epochs 5": "Stop after this many passes over the training set.",
    "--config FILE": "Read settings from a YAML file.",
    "--out DIR": "Output directory.",
}
_SEED = {"--seed 1": "Random seed."}
_JOBS = {
    "--jobs 2": "Number of parallel processes.",
    "--backend ray": "Run on a Ray cluster.",
}
_CHECKPOINTS = {
    "--checkpoint 60": "Seconds between checkpoints.",
    "--resume DIR": "Resume from the latest checkpoint in DIR.",
}

COMMANDS = {
    "simulate": CommandHelp(
        summary="Train on a simulated cluster, in virtual time.",
        synopsis="(--method METHOD | --resume DIR) [OPTIONS]",
        examples=(
            "--method ADPSGD --cluster one-straggler --out runs/adpsgd",
            "--method AsyncSGD --optimizer.lr 0.03 --problem.batch_size 32",
            "--method LocalSGD --method.local_steps 16 --workers 8",
            "--method.help LocalSGD",
        ),
        common=_METHOD | _CLUSTER | _TRAINING | _SEED | _CHECKPOINTS,
    ),
    "run": CommandHelp(
        summary="Train with real processes on this machine, or on several with Linux.",
        synopsis="(--method METHOD | --resume DIR) [OPTIONS]",
        examples=(
            "--method AsyncSGD --workers 2 --optimizer.lr 0.03 --out runs/async",
            "--method AllReduceSGD --checkpoint 60 --out runs/long",
            "--resume runs/long --budget.samples 60000",
        ),
        common={
            **_METHOD,
            **_TRAINING,
            **_SEED,
            **_CHECKPOINTS,
            "--nodes FILE": "Start over SSH on the machines listed in FILE.",
        },
    ),
    "launch": CommandHelp(
        summary="Run an unchanged DDP script with another method (Linux only).",
        synopsis="--method METHOD [OPTIONS] SCRIPT [ARGS]",
        examples=(
            "--nproc-per-node 2 --method 'DiLoCo(local_steps=100)' train.py",
            "--nproc-per-node 4 --method ADPSGD --save-consensus model.pt train.py",
        ),
        common={
            **_METHOD,
            "--nproc-per-node 4": "Ranks on this machine. Other options of torchrun work too.",
            "--ranks-per-worker 2": "Keep DDP or FSDP2 within groups of this many ranks.",
            "--balance-batches": "Give slow ranks smaller batches, and fast ranks larger ones.",
            "--share-batches": "Let fast ranks take the batches of slow ones.",
            "--save-consensus FILE": "Save the final consensus model.",
            "--out DIR": "Record losses and timing for `offbeat report`.",
        },
    ),
    "compare": CommandHelp(
        summary="Compare methods at their best learning rates, or saved runs.",
        synopsis="[METHOD ... | DIR ...] [OPTIONS]",
        examples=(
            "AllReduceSGD ADPSGD --cluster one-straggler",
            'AsyncSGD "LocalSGD(local_steps=16)" --rates 0.03,0.1',
            "SyncSGD AsyncSGD --tune none --optimizer.lr 0.03 --seeds 0,1",
            "AllReduceSGD DiLoCo --script train.py --workers 4",
        ),
        common={
            "--rates 0.03,0.1": "Learning rates to search.",
            "--num_seeds 5": "Number of seeds to average over. Defaults to 3.",
            "--target loss=0.3": "Metric value to reach; a bare number is an accuracy.",
            **_CLUSTER,
            **_TRAINING,
            "--optimizer.lr 0.01": "Fixed learning rate, used with --tune none.",
            **_JOBS,
        },
    ),
    "plan": CommandHelp(
        summary="Predict which method is fastest for your model size and cluster.",
        synopsis="[METHOD ...] --parameters N --step_seconds T [OPTIONS]",
        examples=(
            "--parameters 1.3B --step_seconds 1 --cluster two-data-centres",
            "AllReduceSGD DiLoCo --parameters 7B --step_seconds 2 --workers 64",
            "--parameters 125M --cluster one-straggler --problem Digits",
        ),
        common={
            "--parameters 1.3B": "Model size.",
            "--model config.json": "Take the size from a Hugging Face config instead.",
            "--dtype bfloat16": "Parameter dtype.",
            "--step_seconds 350ms": "Time of forward and backward on one worker.",
            "--cluster datacentre": "A preset, or a file such as `offbeat calibrate` writes.",
            "--workers 64": "Number of workers.",
            "--cluster.bandwidth 1Gbps": "Bandwidth of each worker's link.",
            "--cluster.latency 50ms": "One-way latency.",
            "--problem Digits": "Rank by time to target on this proxy.",
            "--out DIR": "Output directory.",
        },
    ),
    "sweep": CommandHelp(
        summary="Simulate or run every combination of settings.",
        synopsis="--over FIELD=VALUES --out DIR [OPTIONS]",
        examples=(
            "--method AsyncSGD --over cluster.workers=2,8 --out runs/scaling",
            "--over method=SyncSGD,ADPSGD --over seed=0,1 --out runs/seeds",
        ),
        common={
            "--over seed=0,1,2": "A setting and its values. Repeatable.",
            "--real": "Run real processes instead of simulating.",
            **_METHOD,
            **_CLUSTER,
            **_TRAINING,
            **_JOBS,
        },
    ),
    "calibrate": CommandHelp(
        summary="Measure step times and links, and write a cluster file.",
        synopsis="[DIR] [OPTIONS]",
        examples=(
            "--problem Digits --optimizer AdamW --workers 4 --out cluster.yaml",
            "runs/async --out fitted.yaml",
        ),
        common={
            **{
                option: text
                for option, text in _TRAINING.items()
                if option.startswith(("--workers", "--problem", "--optimizer ", "--config"))
            },
            "--seconds 20": "Approximate time to measure for.",
            "--out cluster.yaml": "Cluster file to write.",
        },
    ),
    "study": CommandHelp(
        summary="Answer a research question with a built-in study or your own.",
        synopsis="list | NAME | FILE [OPTIONS] [--SETTING VALUE ...]",
        examples=(
            "list",
            "stragglers --scale smoke --out runs/stragglers",
            "stragglers --problem FashionMNIST --check",
        ),
        common={
            "--scale quick": "Size of the study: smoke, quick, laptop or paper.",
            "--problem Digits": "Use this model and data; see `offbeat problems`.",
            "--num_seeds 3": "Number of seeds. A verdict needs at least 3.",
            "--check": "Validate the study and estimate its time and memory.",
            "--print": "Print the study file, to copy and edit.",
            "--enter mine.py:Mine": "Run only this method and rank it among the saved results.",
            "--out DIR": "Output directory.",
            **_JOBS,
        },
    ),
    "hogwild": CommandHelp(
        summary="Train on shared parameters, and count the collisions of updates.",
        synopsis="PROBLEM ... [OPTIONS]",
        examples=(
            "SparseSVM --scheme all",
            '"SparseSVM(skew=0.75)" --workers 4,16 --epochs 5',
            "Digits --workers 2,8",
        ),
        common={
            "--scheme serial,hogwild": "Update schemes to compare, or all.",
            "--threads 1,2": "Thread counts to compare.",
            "--workers 4,16": "Simulated worker counts to compare.",
            "--epochs 5": "Number of epochs.",
            "--step 0.1": "Initial learning rate.",
            "--watch": "Record collisions between threads.",
            "--out DIR": "Output directory.",
        },
    ),
    "store": CommandHelp(
        summary="Serve the store that distribute() needs with min_workers.",
        synopsis="HOST:PORT [--secret FILE] [--tls FOLDER]",
        examples=("127.0.0.1:29500",),
    ),
    "replay": CommandHelp(
        summary="Replay a real run in the simulator and verify its parameters.",
        synopsis="DIR",
        examples=("runs/async",),
    ),
    "report": CommandHelp(
        summary="Write an HTML report of runs, comparisons, sweeps or hogwild runs.",
        synopsis="DIR ... [--out FILE]",
        examples=("runs/adpsgd", "runs/adpsgd runs/async --out both.html"),
    ),
    "analyze": CommandHelp(
        summary="Measure the sharpness and shape of the minima that runs reached.",
        synopsis="RUN ... [OPTIONS]",
        examples=("runs/adpsgd", "runs/adpsgd runs/async --eigenvalues 10 --out minima"),
        common={
            "--measures trace,ball": "Measures to compute. The default is all of them.",
            "--split test": "Data split that defines the loss.",
            "--samples 512": "Maximum number of samples of the split.",
            "--eigenvalues 10": "Number of top Hessian eigenvalues.",
            "--out DIR": "Output directory.",
        },
    ),
    "export": CommandHelp(
        summary="Export figures, LaTeX tables or a run's trace.",
        synopsis="DIR ... [OPTIONS]",
        examples=(
            "runs/adpsgd",
            "runs/adpsgd --format csv --out tables",
            "runs/adpsgd --format pdf --metrics loss --x samples",
            "runs/adpsgd --format document --out paper",
        ),
        common={
            "--format pdf": "One of perfetto, csv, pdf, svg, png, latex and document.",
            "--metrics loss": "Metrics to plot, one figure each.",
            "--x samples": "Horizontal axis: seconds, samples, epoch, steps or bytes.",
            "--size 3.3x2.5": "Width and height of each chart in inches.",
            "--out DIR": "Output directory.",
        },
    ),
    "methods": CommandHelp(
        summary="List the methods and their guarantees, or describe given methods.",
        synopsis="[METHOD ...] [--sent]",
        examples=("", 'ADPSGD "LocalSGD(local_steps=16)"'),
    ),
    "topologies": CommandHelp(
        summary="Show the traffic and mixing rate of topologies, or draw them.",
        synopsis="[TOPOLOGY ...] [OPTIONS]",
        examples=("--workers 32", 'Ring "Torus(rows=4)" --draw topologies.png'),
    ),
    "problems": CommandHelp(
        summary="List the built-in datasets and models, and their availability.",
        synopsis="",
        examples=("",),
    ),
    "clusters": CommandHelp(
        summary="List the cluster presets for `--cluster NAME`.", synopsis="", examples=("",)
    ),
    "doctor": CommandHelp(
        summary="Check the methods and training jobs on a device.",
        synopsis="[--device DEVICE] [--ranks N]",
        examples=("--device cuda",),
    ),
    "cite": CommandHelp(
        summary="Print citations for methods, topologies, optimizers and more.",
        synopsis="[NAME ...] [--bibtex]",
        examples=("ADPSGD", "DiLoCo LAMB --bibtex"),
    ),
}
"""Each command is the function `offbeat.cli.commands.NAME.NAME`."""
GROUPS = {
    "Start here": ("simulate", "compare", "sweep", "run"),
    "Answer research questions": ("study", "analyze", "hogwild"),
    "Read and share results": ("report", "export", "replay", "cite"),
    "Choose a method for your cluster": ("plan", "calibrate"),
    "Train your own script (experimental)": ("launch", "store"),
    "See what is available": ("methods", "problems", "clusters", "topologies", "doctor"),
}
"""The commands by purpose, in the order in which they are listed."""


def overview() -> str:
    """Return the text of `offbeat --help`."""
    examples = [example_lines(name)[0] for name in ("simulate", "compare", "run")]
    groups = (
        _section(title, [f"{name:<12}{COMMANDS[name].summary}" for name in names])
        for title, names in GROUPS.items()
    )
    return (
        "usage: offbeat COMMAND [OPTIONS]\n\n"
        + _section("Examples", examples)
        + "".join(groups)
        + "Run `offbeat COMMAND -h` for examples and common options, or `--help` for all options."
    )


def introduction(name: str) -> str:
    """Return the text that precedes a command's full list of options."""
    command = COMMANDS[name]
    usage = f"usage: offbeat {name} {command.synopsis}".rstrip()
    common = [f"{option:<26}{text}" for option, text in command.common.items()]
    return (
        f"{usage}\n\n{command.summary}\n\n"
        + _section("Examples", example_lines(name))
        + _section("Common options, with sample values", common)
    )


def short_help(name: str, options: Sequence[str]) -> str | None:
    """Return the one-screen help if `options` ask for it and the command has one."""
    if name not in COMMANDS or not COMMANDS[name].common:
        return None
    # For `launch`, look only at the first word, because a later `-h` may be meant for the script.
    words = options[:1] if name == "launch" else takewhile(lambda word: word != "--", options)
    if "-h" not in words:
        return None
    return f"{introduction(name)}Run `offbeat {name} --help` for all options."


def example_lines(name: str) -> list[str]:
    """Return a command's examples as complete command lines."""
    return [f"offbeat {name} {arguments}".rstrip() for arguments in COMMANDS[name].examples]


def _section(title: str, lines: Sequence[str]) -> str:
    body = textwrap.indent("\n".join(lines), "  ")
    return f"{title}:\n{body}\n\n" if lines else ""
