"""Terminal output: the console and run summaries."""

from __future__ import annotations

import math
from pathlib import Path

from rich.console import Console
from rich.markup import escape

from ..core.method import Method
from ..experiments.description import has_staleness
from ..experiments.metrics import PENALTY
from ..runs.outcome import stop_text
from ..runs.run import Run
from ..runs.setting_text import gradient_text, problem_name
from ..util.notices import NoteKind, of_kind
from .main import drop_output

MODE_LABELS = {
    "simulated": "simulated",
    "processes": "run as processes",
    "loop": "run in a training loop",
    "replay": "replayed",
}
_TRAINING_METRICS = (PENALTY, "suboptimality", "gradient_norm")


def nodes(method: Method, workers: int) -> str:
    """Describe the number of nodes, as in "4 workers + 1 server"."""
    workers_text, servers = _count_text(workers, "worker"), method.server_count
    if not servers:
        return workers_text
    if method.colocate:
        return f"{workers_text}, {_count_text(servers, 'colocated server')}"
    return f"{workers_text} + {_count_text(servers, 'server')}"


def _count_text(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _megabytes_text(nbytes: float) -> str:
    return f"{nbytes / 1e6:,.3g} MB" if nbytes < 1e8 else f"{nbytes / 1e6:,.0f} MB"


class _PipeSafeConsole(Console):
    """A console that ignores a closed pipe, so that `| head` does not change the exit code."""

    def on_broken_pipe(self) -> None:
        self.quiet = True
        drop_output()


def console(least: int = 80) -> Console:
    """Return a console for stdout: at least `least` columns on a terminal, and otherwise 130."""
    default = Console()
    width = max(default.width, least) if default.is_terminal else 130
    return _PipeSafeConsole(width=width, emoji=False)  # The `:b:` in a path is not an emoji code.


def print_summary(run: Run, directory: Path | None, command: str | None) -> None:
    """Print a run's results, its directory and the command that repeats it, if one can."""
    lines = summary_lines(run)
    if directory is not None:
        lines.append(("saved in", str(directory)))
    if command is not None and not of_kind(NoteKind.UNREPEATABLE, run.notes):
        lines.append(("repeat", command))
    print_named_lines(lines)


def print_named_lines(lines: list[tuple[str, str]]) -> None:
    """Print (name, text) pairs in two columns, with the names in bold."""
    out = console()
    for name, text in lines:
        # Do not break long lines, because users copy the commands and paths in them.
        out.print(f"[bold]{name:<11}[/bold]{escape(text)}", soft_wrap=True, highlight=False)


def summary_lines(run: Run) -> list[tuple[str, str]]:
    """Return the lines of a run's summary as (name, text) pairs."""
    experiment, lines = run.experiment, list[tuple[str, str]]()
    title = f"{type(experiment.method).__name__} on {problem_name(run.description)}"
    count = nodes(experiment.method, experiment.cluster.workers)
    lines.append(("run", f"{title}, {MODE_LABELS.get(run.mode, run.mode)}: {count}"))
    if run.metrics:
        last = run.metrics[-1]
        accuracy = "" if math.isnan(last.accuracy) else f"accuracy {last.accuracy:.2%}, "
        texts = {name: f", {name} {value:.4g}" for name, value in last.extra.items()}
        on_train = () if math.isnan(last.train_loss) else _TRAINING_METRICS
        train = "".join(texts.pop(name, "") for name in on_train)
        extra = "".join(texts.values())
        lines.append((experiment.evaluate_on, f"{accuracy}loss {last.loss:.4g}{extra}"))
        if not math.isnan(last.train_loss):
            lines.append(("train", f"loss {last.train_loss:.4g}{train} at epoch {last.epoch:.4g}"))
        seconds = "seconds"
        if run.mode == "simulated":
            seconds = f"virtual seconds at {gradient_text(run.description)}"
        steps = "1 step" if last.steps == 1 else f"{last.steps:,} steps"
        lines.append(("after", f"{run.seconds:.3f} {seconds}, {last.samples:,} samples, {steps}"))
    if len(run.staleness) and has_staleness(run.description.family, int(run.staleness.max())):
        staleness = f"mean {run.staleness.mean():.2f}, max {run.staleness.max()} optimizer steps"
        lines.append(("staleness", staleness))
    if run.metrics:
        last = run.metrics[-1]
        lines.append(("sent", _megabytes_text(last.bytes)))
        if run.seconds > 0 and run.mode != "replay":
            lines.append(("idle", f"{1 - run.busy.mean():.1%} of worker time"))
        if run.description.has_consensus:
            lines.append(("consensus", f"distance {last.consensus:.4g} from the mean model"))
    if evaluator := run.resolved.get("evaluator"):
        text = evaluator + (" with fused convolutions" if run.fused_conv else "")
        if experiment.device != "cpu" and "evaluator" in run.reasons:
            text += f" ({run.reasons['evaluator']})"
        elif run._proof_failure:
            text += f" (not proved stateless: {run._proof_failure})"
        lines.append(("evaluator", "plain PyTorch" if experiment.plain else text))
    lines.append(("stopped", stop_text(run)))
    return lines + [("note", note) for note in run.notes]
