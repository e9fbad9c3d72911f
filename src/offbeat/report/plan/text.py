"""The table and advice that `offbeat plan` shows in the terminal and in its HTML report.

A plan has one row per method, with its predicted speed on the user's cluster. DDP is the baseline.
A row's `deployment` says how to run it. If plain PyTorch suffices, `deployment.keeps` is "DDP" or
"FSDP". `row.loss` estimates how many times as many steps as DDP the method needs for the same loss.
`plan.target` is set only if the methods also trained a small *proxy* problem.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from ...cluster.speeds import mean_seconds, worker_seconds
from ...experiments.description import has_staleness
from ...methods.elastic import min_workers_of
from ...planning import Plan, Row, Suggestion
from ...planning.clusters import parameter_count
from ...planning.links import network_of
from ...planning.results import BALANCED_SUFFIX, TIE_FRACTION

MAX_LOCAL_WORKERS = 16
"""The maximum number of workers that a printed command starts on one machine."""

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


def table(plan: Plan) -> list[dict[str, str]]:
    """Return the cells of each row, keyed by column title."""
    has_estimates = any(row.loss and not row.is_baseline for row in plan.rows)

    def cells(row: Row) -> dict[str, str]:
        prediction, reached = row.prediction, row.seconds_to_target
        proxy = {
            "seconds\nto target": "not reached" if reached is None else number(reached),
            "learning\nrate": "-" if row.learning_rate is None else f"{row.learning_rate:g}",
        }
        to_loss = "-" if row.seconds_to_loss is None else number(row.seconds_to_loss)
        is_stale = has_staleness(row.deployment.method.family, prediction.staleness_max)
        return {
            "method": row.title,
            **(proxy if plan.target else {}),
            "seconds\nper step": number(prediction.step_seconds),
            **({"range": _range_text(row)} if row.step_range else {}),
            **({"seconds to\nsame loss": to_loss} if has_estimates else {}),
            "batches/s": number(prediction.throughput),
            "utilization": f"{prediction.utilization:.1%}",
            "sent per\nstep": size(prediction.bytes_per_step),
            "mean\nstaleness": f"{prediction.staleness_mean:.1f}" if is_stale else "-",
            "GPU\nmemory": size(row.memory_bytes),
            "bottleneck": row.bottleneck,
        }

    return [cells(row) for row in plan.rows]


def _range_text(row: Row) -> str:
    """Return the step time's range as "1.20 to 1.50", or one number if both ends are equal."""
    return " to ".join(dict.fromkeys(map(number, row.step_range or ())))


def _speed_text(row: Row) -> str:
    span = f" (range {_range_text(row)})" if " to " in _range_text(row) else ""
    prediction = row.prediction
    seconds = number(prediction.step_seconds)
    return f"{seconds} s per step{span} at {prediction.utilization:.0%} utilization"


def recommendation(plan: Plan) -> str:
    """Return the paragraph that recommends a method and explains the trade-off."""
    best = plan.best
    if best.seconds_to_target is not None:
        verdict = f"{best.name} reaches {plan.target} first, in {number(best.seconds_to_target)} s."
        return " ".join([*_balancing(plan), verdict, *_trade_off(plan)])
    verdict = f"Keep {_name(best)}" if best.deployment.keeps else f"Use {best.name}"
    sentences = [*_balancing(plan), f"{verdict}: {_speed_text(best)}.", *_trade_off(plan)]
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
    return " ".join(sentences)


def _name(row: Row) -> str:
    keeps = row.deployment.keeps
    if not keeps:
        return row.name
    return f"{keeps} with balanced batches" if row.prediction.is_balanced else keeps


def _balancing(plan: Plan) -> Iterator[str]:
    """Recommend balanced batches first, since they cost nothing in loss."""
    if row := plan.balanced_baseline:
        plain = plan[row.name.removesuffix(BALANCED_SUFFIX)].prediction.step_seconds
        yield (
            "A worker is always slow, so try --balance-batches first: it makes DDP "
            f"{number(plain / row.prediction.step_seconds)} times as fast with the same updates."
        )


def _trade_off(plan: Plan) -> Iterator[str]:
    """Weigh the gain per step of the best alternative to DDP against its additional steps."""
    if (row := plan.alternative) is None:
        return
    subject, verb = ("It", "is") if row is plan.best else (row.title, "would be")
    if baseline := next((each for each in plan.rows if each.is_baseline), None):
        gain = baseline.prediction.step_seconds / row.prediction.step_seconds
        speed = f"{number(gain)} times as fast as {_name(baseline)}"
        yield f"{subject} is {speed} per step, so it {verb} " + (
            f"worth it unless it needs over {number(gain)} times as many steps."
            if gain > 1
            else "worth it only if it needs fewer steps."
        )
        if row.loss:
            fast, slow = (number(gain / factor) for factor in row.loss.steps_range)
            expected = number(gain / row.loss.steps_factor)
            yield f"To the same loss, expect {expected} times as fast (range {slow} to {fast})."
            if gain <= row.loss.steps_range[1]:
                yield "At the pessimistic end, it gains nothing."
    elif "AllReduceSGD" not in plan.failures:
        yield "Add AllReduceSGD to the methods to see the break-even against DDP."
    if (loss := row.loss) and loss.source:
        (low, high), (source, assumption) = loss.gap_range, EVIDENCE[loss.source]
        yield (
            f"{source} suggests a loss gap of {loss.gap:+.1%} at equal tokens (range {low:+.1%} to "
            f"{high:+.1%}), or {number(loss.steps_factor)} times as many steps. {assumption}"
        )
    elif plan.best.seconds_to_target is None:
        reason = plan.outside_evidence or "the evidence does not cover this method or setting"
        yield f"There is no estimate of its steps: {reason}."


def measurement(plan: Plan) -> list[tuple[str, str]]:
    """Return a sentence and a command that measure the loss of the best alternative to DDP."""
    row, cluster = plan.alternative, plan.cluster
    if row is None or (method := row.deployment.script_method) is None:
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
    """Return the best method's `instructions`, preceded by balanced DDP's if that is faster."""
    row = plan.balanced_baseline
    if row is None or row is plan.best or not row.deployment.is_launchable:
        return instructions(plan.best)
    (sentence, command), *_ = instructions(row)
    return [(f"First try balanced batches. {sentence}", command), *instructions(plan.best)]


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
    if any(row.loss and not row.is_baseline for row in plan.rows):
        notes.append("Seconds to the same loss are per step of DDP. A dash marks a lack of data.")
    return notes
