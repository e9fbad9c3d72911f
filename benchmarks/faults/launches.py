"""Kill, pause and preempt an unchanged script under `offbeat launch`, on two machines."""

from __future__ import annotations

import random
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import torch

from offbeat.problems import Digits
from tests.support.leaks import Resources
from tests.support.namespaces import Network, skip_reason

from . import train_ddp
from .launched_job import LaunchedJob
from .outcomes import Outcome, Settings

METHODS = {
    "DiLoCo": ["--method=DiLoCo(local_steps=10)"],
    "LocalSGD": ["--method=LocalSGD"],
    "AsyncSGD": ["--method=AsyncSGD"],
    "AllReduceSGD": ["--method=AllReduceSGD", "--balance-batches"],
}
EPOCHS, FAULTS, TOLERANCE = 60, 7, 0.05
PAUSES = (1, 2, 5, 35)
"""Seconds. The longest exceeds the silence after which `distribute` drops a rank by default."""

Recoveries = list[tuple[str, float]]
"""The name of each event, and the seconds from it until rank 0 finished its next step."""


def _until_started(job: LaunchedJob, what: str, ranks: int, since: float) -> tuple[str, float]:
    return what, job.wait_for("started", ranks, since).time - since


def kill_rank(job: LaunchedJob, rng: random.Random) -> Recoveries:
    job.send(job.ranks(rng.randrange(2)), signal.SIGKILL)
    return [_until_started(job, "rank killed", 2, time.time())]


def pause_machine(job: LaunchedJob, rng: random.Random) -> Recoveries:
    began = time.time()
    job.send(processes := job.processes(rng.randrange(2)), signal.SIGSTOP)
    time.sleep(rng.choice(PAUSES))
    job.send(processes, signal.SIGCONT)
    job.wait_for("saved", 2, time.time())
    if any(event.kind == "started" and event.time > began for event in job.events()):
        raise RuntimeError("a pause restarted the job")
    return []


def _shrink_and_grow(job: LaunchedJob, what: str) -> Recoveries:
    shrunk = _until_started(job, what, 1, since := time.time())
    job.wait_for_exit(1)
    job.wait_for("saved", 1, since)
    job.start(1)
    return [shrunk, _until_started(job, "machine added", 2, time.time())]


def kill_machine(job: LaunchedJob, rng: random.Random) -> Recoveries:
    job.send(job.processes(1), signal.SIGKILL)
    return _shrink_and_grow(job, "machine killed")


def preempt_machine(job: LaunchedJob, rng: random.Random) -> Recoveries:
    job.launchers[1].terminate()
    return _shrink_and_grow(job, "machine preempted")


def preempt_job(job: LaunchedJob, rng: random.Random) -> Recoveries:
    since = time.time()
    for machine in (0, 1):
        job.launchers[machine].terminate()
    for machine in (0, 1):
        job.wait_for_exit(machine)
    if not any(event.kind == "preempted" and event.time > since for event in job.events()):
        raise RuntimeError("the script's SIGTERM handler saved no checkpoint")
    for machine in (0, 1):
        job.start(machine)
    return [_until_started(job, "job preempted", 2, since)]


Fault = Callable[[LaunchedJob, random.Random], Recoveries]
KINDS: list[Fault] = [kill_rank, pause_machine, kill_machine, preempt_machine, preempt_job]


def _train(job: LaunchedJob, faults: Sequence[Fault], rng: random.Random) -> Iterator[Recoveries]:
    """Run the job to its end, and yield after each fault."""
    for machine in (0, 1):
        job.start(machine)
    job.wait_for("started", 2, 0.0)
    for fault in faults:
        job.wait_for("saved", 2, time.time())
        time.sleep(rng.uniform(0.0, 0.4))  # About one epoch.
        yield fault(job, rng)
    if any(codes := [job.wait_for_exit(machine) for machine in (0, 1)]):
        raise RuntimeError(f"the launchers ended with codes {codes}")
    for before, event in pairwise(job.events()):
        if event.kind == "started" and event.epoch < before.epoch:
            raise RuntimeError(f"the job resumed epoch {event.epoch} after {before.epoch}")
    if "is ignored" in job.output():
        raise RuntimeError("a resume lost the method's state")
    if "leaves some batches equal" in job.output():
        raise RuntimeError("the ranks lost each other's posts while balancing batches")


def _run(name: str, what: str, count: int, settings: Settings, expected: float | None) -> Outcome:
    rng, data = random.Random(f"{name} {what}"), Digits().data().train
    faults = [*KINDS, *rng.choices(KINDS, k=count)][:count]
    rng.shuffle(faults)
    before, began = Resources.now(), time.monotonic()
    struck, wrong, loss = list[Recoveries](), list[str](), None
    with tempfile.TemporaryDirectory(prefix="offbeat-chaos-", dir="/tmp") as folder:
        torch.save([data.inputs, data.targets], Path(folder, "data.pt"))
        with Network(hosts=2) as network:
            arguments = ["data.pt", str(EPOCHS)]
            job = LaunchedJob(network, Path(folder), METHODS[name], arguments, settings.deadline)
            try:
                struck.extend(_train(job, faults, rng))
                model = train_ddp.network()
                model.load_state_dict(torch.load(Path(folder, "model.pt")))
                loss = train_ddp.loss_of(model, data.inputs, data.targets).item()
            except (RuntimeError, OSError) as error:
                wrong.append(str(error))
                print(job.output(), flush=True)
        for launcher in job.launchers.values():
            launcher.wait()
    if loss and expected and not abs(loss / expected - 1) <= TOLERANCE:
        wrong.append(f"the loss is {loss:.4f}, but {expected:.4f} without faults")
    return Outcome(
        part="launch",
        method=name,
        what=what,
        done=len(struck) == count,
        seconds=time.monotonic() - began,
        wrong=wrong + before.leaks(),
        details={
            "faults": [fault.__name__ for fault in faults[: len(struck)]],
            "recoveries": [each for recoveries in struck for each in recoveries],
            "loss": loss,
            "expected": expected,
        },
    )


def launch(settings: Settings) -> Iterator[Outcome]:
    if reason := skip_reason():
        print(f"launch is skipped: {reason}")
        return
    for name in settings.chosen(METHODS):
        earlier = {o.what: o for o in settings.earlier if (o.part, o.method) == ("launch", name)}
        calm = earlier.get("no faults") or _run(name, "no faults", 0, settings, None)
        yield calm
        for seed in range(settings.seed, settings.seed + settings.few):
            what = f"{FAULTS} faults, seed {seed}"
            yield earlier.get(what) or _run(name, what, FAULTS, settings, calm.details["loss"])


def summary(outcomes: Iterable[Outcome]) -> list[str]:
    """Return the number of faults, the largest change of the loss and the times to recover."""
    jobs = [o.details for o in outcomes if o.part == "launch" and o.details["expected"]]
    if not (changes := [job["loss"] / job["expected"] - 1 for job in jobs if job["loss"]]):
        return []
    faults = sum(len(job["faults"]) for job in jobs)
    lines = [
        f"launch: {faults} faults; the loss changed by {min(changes):+.1%} to {max(changes):+.1%}"
    ]
    times: dict[str, list[float]] = {}
    for what, seconds in (each for job in jobs for each in job["recoveries"]):
        times.setdefault(what, []).append(seconds)
    return lines + [
        f"{what:18} {len(each):3} times, median {statistics.median(each):.0f} s, "
        f"longest {max(each):.0f} s"
        for what, each in sorted(times.items())
    ]
