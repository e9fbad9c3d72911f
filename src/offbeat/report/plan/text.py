"""The table and advice that `offbeat plan` shows in the terminal and in its HTML report.

A plan has one row per method, with its predicted speed on the user's cluster. DDP is the baseline.
A row's `deployment` says how to run it. If plain PyTorch suffices, `deployment.keeps` is "DDP" or
"FSDP". `row.loss` estimates how many times as many steps as DDP the method needs for the same loss.
`plan.target` is set only if the methods also trained a small *proxy* problem.
`plan.baselines` make DDP's updates on fewer machines.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from ...cluster.speeds import mean_seconds, worker_seconds
from ...experiments.description import has_staleness
from ...methods.capabilities import untuned_note
from ...methods.elastic import min_workers_of
from ...planning import Baseline, Plan, Row, Suggestion
from ...planning.clusters import parameter_count
from ...planning.links import network_of
from ...planning.loss import outer_settings
from ...planning.results import BALANCED_SUFFIX, TIE_FRACTION
from ...util.labels import label
from ...util.notices import format_numbered

MAX_LOCAL_WORKERS = 16
"""The maximum number of workers that a printed command starts on one machine."""
BEST_ROWS = 3
"""The number of leading methods that the terminal shows."""

EVIDENCE = {
    "published": (
        "Published language model pretraining",
        "This assumes that your script has a tuned learning rate, 500 to 1,000 warm-up steps and "
        "gradient clipping.",
    ),
    "benchmark": (
        "offbeat's communication benchmark",
        "That is one small GPT with a tuned learning rate, warm-up and gradient clipping. The "
        "range covers only its seeds.",
    ),
}
"""The name of each source of loss estimates, and what it assumes."""


def number(value: float) -> str:
    """Format with three significant digits, or as a whole number if that has more."""
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}"


def _ratio(value: float) -> str:
    """Format a predicted ratio with two significant digits, since it is no more accurate."""
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"


def _scaled(value: float, units: Sequence[str]) -> str:
    """Format a value given in `units[0]`. Each later unit is 1000 times the previous one."""
    if value >= 999.5 and len(units) > 1:
        return _scaled(value / 1000, units[1:])
    return f"{float(f'{value:.3g}'):g}{units[0]}"


def size(count: float) -> str:
    return _scaled(count, (" B", " kB", " MB", " GB", " TB"))


def bandwidth(bytes_per_second: float) -> str:
    return _scaled(8 * bytes_per_second, (" bit/s", " kbit/s", " Mbit/s", " Gbit/s", " Tbit/s"))


def duration(seconds: float) -> str:
    return _scaled(1000 * seconds, (" ms", " s"))


def title(plan: Plan) -> str:
    cluster = plan.cluster
    count = _scaled(parameter_count(cluster), ("", "K", "M", "B", "T"))
    gpus = plan.rows[0].deployment.gpus
    plural = "" if cluster.workers == 1 else "s"
    workers = f"{cluster.workers} " + (
        f"machine{plural} of {gpus} GPUs" if gpus > 1 else f"worker{plural}"
    )
    return f"{count} {cluster.dtype or 'float32'} parameters on {workers}"


def setup(plan: Plan) -> str:
    """Describe the compute times and links."""
    cluster = plan.cluster
    ranks, times = range(cluster.workers), worker_seconds(cluster)
    span = " to ".join(dict.fromkeys(map(duration, (min(times), max(times)))))
    parts = [
        f"Forward and backward take {span}",
        f"links have {bandwidth(cluster.bandwidth)} and {duration(cluster.latency)} latency"
        + (f" ({len(cluster.access)} set individually)" if cluster.access else ""),
    ]
    if (link := cluster.backbone) is not None:
        sites = " + ".join(map(str, Counter(map(cluster.site_of, ranks)).values()))
        parts.append(
            f"sites of {sites} workers share {bandwidth(link.bandwidth)} with "
            f"{duration(link.latency)} latency"
        )
    return "; ".join(parts) + "."


def main_rows(plan: Plan) -> list[Row]:
    """Return the best few methods, DDP, and those that the advice names."""
    named = [*plan.rows[:BEST_ROWS], plan.best, plan.alternative]
    return [row for row in plan.rows if row.is_baseline or row in named]


def table(
    plan: Plan, rows: Sequence[Row] | None = None, *, brief: bool = False
) -> list[dict[str, str]]:
    """Return the cells of `rows`, by default all, and of the baselines, keyed by column title.

    The last column is text, and the others after the first are numbers. With `brief`, the table
    leaves some columns to the report, so that it fits a terminal.
    """
    has_room = not (brief and plan.target)
    has_estimates = any(row.loss and not row.is_baseline for row in plan.rows)

    def cells(row: Row) -> dict[str, str]:
        prediction, reached = row.prediction, row.seconds_to_target
        proxy = {
            "seconds\nto target": "not reached" if reached is None else number(reached),
            "learning\nrate": "-" if row.learning_rate is None else f"{row.learning_rate:g}",
        }
        to_loss = "-" if row.seconds_to_loss is None else number(row.seconds_to_loss)
        is_stale = has_staleness(row.deployment.method.family, prediction.staleness_max)
        traffic = {
            "sent per\nstep": size(prediction.bytes_per_step),
            "mean\nstaleness": f"{prediction.staleness_mean:.1f}" if is_stale else "-",
        }
        return {
            "method": row.title,
            **(proxy if plan.target else {}),
            "seconds\nper step": number(prediction.step_seconds),
            **({"range": _range_text(row)} if row.step_range and not brief else {}),
            **({"seconds to\nsame loss": to_loss} if has_estimates and has_room else {}),
            **({} if brief else {"batches/s": number(prediction.throughput)}),
            **({"utilization": f"{prediction.utilization:.1%}"} if has_room else {}),
            **({} if brief else traffic),
            "GPU\nmemory": size(row.memory_bytes),
            "bottleneck": row.bottleneck,
        }

    def rank(row: Row) -> tuple[float, float]:
        return row.seconds_to_target or math.inf, row.prediction.step_seconds

    return [cells(row) for row in sorted([*(rows or plan.rows), *plan.baselines], key=rank)]


def _range_text(row: Row) -> str:
    """Return the step time's range as "1.20 to 1.50", or one number if both ends are equal."""
    return " to ".join(dict.fromkeys(map(number, row.step_range or ())))


def _speed_text(row: Row) -> str:
    span = f" (range {_range_text(row)})" if " to " in _range_text(row) else ""
    prediction = row.prediction
    seconds = number(prediction.step_seconds)
    return f"{seconds} s per step{span} at {prediction.utilization:.0%} utilization"


def recommendation(plan: Plan) -> str:
    """Return at most three short sentences: what to use, what it gains, and what to check."""
    row = plan.sufficient_baseline or plan.best
    method = type(row.deployment.method).__name__
    if isinstance(row, Baseline):
        choice = f"Use {_name(row)}."
    elif row.deployment.keeps:
        choice = f"Keep {_name(row)}."
    else:
        choice = f"Use {method} with the printed settings."
    return " ".join(filter(None, [choice, _expected_gain(plan, row), _caution(plan, row)]))


def _expected_gain(plan: Plan, row: Row) -> str:
    """Compare the recommended row with the fastest other way to make DDP's updates."""
    if row.seconds_to_target is not None:
        return f"It reaches the proxy's target in {number(row.seconds_to_target)} s."
    rows = [*plan.rows, *plan.baselines]
    others = _fastest(each for each in rows if each.is_baseline and each is not row)
    if not others:
        return f"Expect {number(row.prediction.step_seconds)} s per step."
    if row.loss and not row.is_baseline:
        ends = (_ratio(_gain(row, others[0]) / factor) for factor in row.loss.steps_range[::-1])
        span = " to ".join(dict.fromkeys(ends))
        return f"Expect it to reach the same loss {span} times as fast as {_name(others[0])}."
    return f"Per step, it is about {_gains_text(row, others)}."


def _caution(plan: Plan, row: Row) -> str:
    if row is plan.balanced_baseline and plan.baselines:
        return f"That assumes ideal balancing, so also try {_name(_fastest(plan.baselines)[0])}."
    if row.is_baseline:
        return ""
    if _tries_balancing(plan):
        return "It may need more steps, so try DDP with --balance-batches first."
    return "Measure its cost in loss on a short run first."


def reasons(plan: Plan) -> list[str]:
    """Return the figures and the evidence behind the recommendation."""
    best, sentences = plan.best, [*_fewer_machines(plan), *_balancing(plan)]
    if best.seconds_to_target is not None:
        verdict = f"{best.name} reaches {plan.target} first, in {number(best.seconds_to_target)} s."
        verdict = f"With all machines, {verdict}" if plan.sufficient_baseline else verdict
        return [*sentences, verdict, *_trade_off(plan)]
    verdict = f"With all machines, the best choice is {_name(advised(best))}"
    sentences += [f"{verdict}: {_speed_text(best)}.", *_trade_off(plan)]
    if best.is_tuned and plan.utilization and best.prediction.utilization < plan.utilization:
        sentences.append(
            f"No published setting reaches {plan.utilization:.0%}; the limit is {best.bottleneck}."
        )
    if plan.gpu_memory is not None:
        left = size(plan.gpu_memory - best.memory_bytes)
        sentences.append(f"Each GPU has {left} left for activations.")
    for suggestion in best.suggestions:
        gain = suggestion.prediction.utilization - best.prediction.utilization
        if suggestion.setting == "local_steps" and suggestion.reached and gain > TIE_FRACTION:
            sentences.append(f"Consider local_steps={suggestion.value} for higher utilization.")
    return sentences


def advised(row: Row) -> Row:
    """Return the row to print as advice, in which tuned outer settings replace the defaults."""
    if not untuned_note(method := row.deployment.method):
        return row
    method = replace(method, **outer_settings(method))
    name = label(method) + (BALANCED_SUFFIX if row.prediction.is_balanced else "")
    return replace(row, name=name, deployment=replace(row.deployment, method=method))


def _name(row: Row) -> str:
    if isinstance(row, Baseline):
        return row.name if len(row.machines) > 1 else "one machine"
    keeps = row.deployment.keeps
    if not keeps:
        return row.name
    return f"{keeps} with balanced batches" if row.prediction.is_balanced else keeps


def _gain(row: Row, other: Row) -> float:
    return other.prediction.step_seconds / row.prediction.step_seconds


def _gains_text(row: Row, others: Sequence[Row], steps_factor: float = 1) -> str:
    return " and ".join(
        f"{_ratio(_gain(row, other) / steps_factor)} times as fast as {_name(other)}"
        for other in others
    )


def _fastest(rows: Iterable[Row]) -> list[Row]:
    """Return the row with the shortest step, in a list that is empty if there is none."""
    return sorted(rows, key=lambda row: row.prediction.step_seconds)[:1]


def _fewer_machines(plan: Plan) -> Iterator[str]:
    """Describe a baseline first, if all machines together are not clearly faster."""
    if row := plan.sufficient_baseline:
        yield f"{row.name} takes {number(row.prediction.step_seconds)} s per step."
        plain = [each for each in plan.rows if each.is_baseline and not each.prediction.is_balanced]
        if plain:
            yield f"That is {_gains_text(row, plain[:1])} on all machines, with the same updates."


def _balancing(plan: Plan) -> Iterator[str]:
    """Recommend balanced batches before other methods, since they cost nothing in loss."""
    if row := plan.balanced_baseline:
        others = [plan[row.name.removesuffix(BALANCED_SUFFIX)], *_fastest(plan.baselines)]
        advice = "A worker is always slow, so try --balance-batches first: it is"
        intro = advice if _tries_balancing(plan) else "Balancing the batches would be"
        yield f"{intro} {_gains_text(row, others)}, with the same updates."


def _tries_balancing(plan: Plan) -> bool:
    """Return whether balanced DDP is clearly faster than every baseline."""
    row = plan.balanced_baseline
    return row is not None and all(_gain(row, each) > 1 + TIE_FRACTION for each in plan.baselines)


def _trade_off(plan: Plan) -> Iterator[str]:
    """Weigh the gain per step of the best alternative to DDP against its additional steps."""
    is_stated = plan.sufficient_baseline or plan.balanced_baseline
    if plan.best.is_baseline and plan.baselines and not is_stated:
        yield f"That is {_gains_text(plan.best, _fastest(plan.baselines))}."
    if (row := plan.alternative) is None:
        return
    subject, verb = ("it", "is") if row is plan.best else (row.title, "would be")
    ddp = _fastest(each for each in plan.rows if each.is_baseline)
    # The faster of DDP and the best baseline comes first, and sets the break-even.
    if others := sorted([*ddp, *_fastest(plan.baselines)], key=lambda other: _gain(row, other)):
        gain = _gain(row, others[0])
        yield f"Per step, {subject} is {_gains_text(row, others)}, so it {verb} " + (
            f"worth it unless it needs over {_ratio(gain)} times as many steps."
            if gain > 1
            else "worth it only if it needs fewer steps."
        )
        if row.loss:
            fast, slow = (_ratio(gain / factor) for factor in row.loss.steps_range)
            expected = [_gains_text(row, [other], row.loss.steps_factor) for other in others]
            expected[0] += f" (range {slow} to {fast})"
            yield f"To the same loss, expect {' and '.join(expected)}."
            if gain <= row.loss.steps_range[1]:
                yield "At the pessimistic end, it gains nothing."
    if not ddp and "AllReduceSGD" not in plan.failures:
        yield "Add AllReduceSGD to the methods to see the break-even against DDP."
    if (loss := row.loss) and loss.source:
        (low, high), (source, assumption) = loss.gap_range, EVIDENCE[loss.source]
        yield (
            f"{source} suggests a loss gap of {loss.gap:+.1%} at equal tokens (range {low:+.1%} to "
            f"{high:+.1%}), or {_ratio(loss.steps_factor)} times as many steps. {assumption}"
        )
    elif plan.best.seconds_to_target is None:
        reason = plan.outside_evidence or "the evidence does not cover this method or setting"
        yield f"There is no estimate of its steps: {reason}."
    if advised(row) is not row:
        yield (
            f"{row.title} was planned with untuned outer settings, which can lose to LocalSGD. The "
            "commands below have tuned ones from a small model instead, as a starting point."
        )


def measurement(plan: Plan) -> list[tuple[str, str]]:
    """Return a sentence and a command that measure the loss of the best alternative to DDP."""
    row, cluster = plan.alternative, plan.cluster
    if row is None or (method := advised(row).deployment.script_method) is None:
        return []
    workers = min(cluster.workers, MAX_LOCAL_WORKERS)
    command = f'offbeat compare AllReduceSGD {method} --script "train.py $ARGS" --workers {workers}'
    if cluster.uniform and workers == cluster.workers and math.isfinite(cluster.bandwidth):
        links = bandwidth(cluster.bandwidth), duration(cluster.latency)
        command += " --cluster.bandwidth {} --cluster.latency {}".format(
            *(value.replace(" ", "") for value in links)
        )
        if cluster.network != network_of(replace(cluster, network=None)):
            command += f" --cluster.network {cluster.network}"
        command += f" --step_seconds {mean_seconds(cluster.compute):g}"
    sentence = "To measure the cost in loss, set ARGS to your script's arguments for a short run:"
    return [(sentence, command)]


def next_steps(plan: Plan) -> list[tuple[str, str]]:
    """Return how to run what the advice names first, and then the best method's `instructions`."""
    steps, row = instructions(advised(plan.best)), plan.balanced_baseline
    if baseline := plan.sufficient_baseline:
        steps[:1] = [(f"To use all machines instead: {intro}", code) for intro, code in steps[:1]]
        return [*_baseline_instructions(baseline, plan.cluster.workers), *steps]
    if row and row is not plan.best and row.deployment.is_launchable and _tries_balancing(plan):
        (sentence, command), *_ = instructions(row)
        return [(f"First try balanced batches. {sentence}", command), *steps]
    return steps


def _baseline_instructions(row: Baseline, workers: int) -> list[tuple[str, str]]:
    left_out = set(range(workers)) - set(row.machines)
    verb, ranks = min(("Use only", row.machines), ("Leave out", left_out), key=lambda x: len(x[1]))
    sentence = (
        f"{verb} {format_numbered('machine', ranks)}, and take {row.batch_factor:.3g} times as "
        "many samples per GPU and step. Accumulate gradients if they do not fit at once."
    )
    if min_workers_of(row.deployment.method) is not None:
        (intro, command), *rest = instructions(row)
        return [(f"{sentence} {intro}", command), *rest]
    count = len(row.machines)
    job = f'--nnodes {count} --node-rank "$NODE_RANK" --master-addr "$MASTER_ADDR"'
    command = f"torchrun {job if count > 1 else '--standalone'} --nproc-per-node"
    where = f"On each, with NODE_RANK from 0 to {count - 1}, run:" if count > 1 else "Run:"
    return [
        (f"{sentence} {where}", f"{command} {row.deployment.gpus} train.py"),
        *instructions(row),
    ]


def instructions(row: Row) -> list[tuple[str, str]]:
    """Return how to run a method, as pairs of a sentence and code."""
    deployment = row.deployment
    command, code = deployment.command, deployment.code
    if command is None:  # There is no launch command to show, at most a change to the code.
        if deployment.keeps is None:
            return [("Run it from Python:", code)]
        return [("Shard the model:", code)] if deployment.sharding else []
    everywhere = f"On each machine, with NODE_RANK from 0 to {deployment.cluster.workers - 1} and"
    command_intro = f"{everywhere} MASTER_ADDR naming machine 0, run"
    if deployment.is_launchable:
        script = "script that shards within the machine" if deployment.sharding else "DDP script"
        return [(f"{command_intro} your {script}:", command), ("Or, in your own loop:", code)]
    code_intro = "In train.py:"
    if min_workers_of(deployment.method) is not None:
        code_intro = "In train.py, with a loop that starts at optimizer.completed_steps:"
        command_intro = f"Start `offbeat store HOST:PORT`. {everywhere} STORE=HOST:PORT, run"
    return [(f"{command_intro}:", command), (code_intro, code)]


def failures(plan: Plan) -> list[str]:
    """Return one sentence for each reason why methods cannot run."""
    names: dict[str, list[str]] = {}
    for name, reason in plan.failures.items():
        names.setdefault(reason, []).append(name)
    return [f"{', '.join(group)} cannot run: {reason}" for reason, group in names.items()]


def caveat(plan: Plan) -> str:
    if plan.target is None:
        advice = "Add --problem to rank by time to target on a small proxy."
    elif plan.best.seconds_to_target is None:
        advice = (
            f"No method reached {plan.target}, so the ranking is by throughput; raise "
            "--budget.samples or relax --target."
        )
    else:
        advice = f"The ranking is by time to {plan.target}, with one seed; your model may differ."
    return (
        "Throughput is not convergence: local steps, stale gradients and compression can need "
        f"more steps for the same loss. {advice}"
    )


def suggestions(plan: Plan) -> list[tuple[str, str]]:
    """Return pairs of a method's name and a setting that would reach the target utilization.

    If the planner has already searched for the best settings, only DDP gets suggestions.
    """
    has_searched = any(row.is_tuned for row in plan.rows)
    rows = [row for row in plan.rows if not has_searched or row.is_baseline]
    return [(row.name, _suggestion(row, each)) for row in rows for each in row.suggestions]


def _suggestion(row: Row, suggestion: Suggestion) -> str:
    predicted = suggestion.prediction
    result = f"{number(predicted.step_seconds)} s per step, {predicted.utilization:.1%} utilization"
    if suggestion.setting == "bandwidth":
        if not suggestion.reached:
            over = " over TCP" if row.deployment.cluster.network == "tcp" else ""
            return f"not reached at any bandwidth{over} (at best {result})"
        is_uniform = row.deployment.cluster.uniform
        where = "links" if is_uniform else "on the slowest link, all links scaled alike"
        return f"{bandwidth(suggestion.value)} {where} ({result})"
    setting = f"{suggestion.setting}={suggestion.value}"
    if not suggestion.reached:
        return f"not reached up to {setting} ({result})"
    current = getattr(row.deployment.method, suggestion.setting)
    if current != suggestion.value:
        return f"{setting} instead of {current} ({result})"
    return f"{setting}, as planned ({result})"


def notes(plan: Plan) -> list[str]:
    memory = (
        f"Memory is the peak of one GPU: parameters, gradients, {plan.optimizer} state, method "
        "state and temporaries, but not activations."
    )
    span = (
        "The range is from nominal links to half the predicted bandwidth and twice the overheads."
    )
    notes = [*plan.notes, *([span] if plan.rows[0].step_range else []), memory]
    if plan.baselines:
        notes.append("Fewer machines keep the global batch by accumulating gradients.")
    if any(row.loss and not row.is_baseline for row in plan.rows):
        notes.append("Seconds to the same loss are per step of DDP. A dash marks a lack of data.")
    return notes
