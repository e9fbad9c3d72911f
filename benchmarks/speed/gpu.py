"""How long a user waits on a GPU with offbeat's defaults, relative to a careful hand-written loop.

    python -m benchmarks.speed.gpu

A job is MODEL-METHOD, such as resnet20-async, with eight workers. The loop tests ten times in a
run. With `compare` as the method, both sides tune all-reduce and asynchronous SGD, and then train
three seeds; the loop tries six rates on one seed. A run of `compare` has one epoch, and one of
`longcompare` has six, which is enough for offbeat's cheaper search.

Both sides get the same model, data and `augment`. Times are wall seconds of the call, after a short
warm-up of both sides in the same process.
"""

import statistics
import time
from collections.abc import Sequence
from functools import partial

import torch
from torch.utils.data import TensorDataset

import offbeat
from benchmarks.baselines import gpu_loop
from benchmarks.common import figures, options
from benchmarks.common.gpu_workloads import WORKLOADS, Data, Workload, cross_entropy
from offbeat.methods import DPSGD, AllReduceSGD, AsyncSGD, LocalSGD

TARGETS = {
    "mlp-async": 0.3,
    "lenet-async": 0.3,
    "lenet-local": 0.3,
    "resnet20-async": 0.3,
    "resnet20b32-ring": 0.3,
    "resnet18-allreduce": 0.7,
    "gpt-local": 0.7,
    "lenet-compare": 1.0,
    "lenet-longcompare": 0.4,
}
CAPTURED_TARGETS = {"lenet-async": 1.0, "resnet20-async": 1.0}
"""The jobs that are also compared with a loop whose gradient is one CUDA graph."""
METHODS = {
    "allreduce": AllReduceSGD(),
    "async": AsyncSGD(),
    "local": LocalSGD(local_steps=gpu_loop.LOCAL_STEPS),
    "ring": DPSGD(),
}
COMPARED, SEEDS = ("allreduce", "async"), range(3)
COMPARISON_EPOCHS = {"compare": 1, "longcompare": 6}


def with_loop(work: Workload, method: str, train: Data, test: Data, device: str) -> list[float]:
    train, test = ((x.to(device), y.to(device)) for x, y in (train, test))
    if method != "compare":
        return [gpu_loop.train(work, method, train, test, seed=0, tests=10)]
    return [tuned_loop(work, each, train, test) for each in COMPARED]


def with_captured_loop(work: Workload, _: str, train: Data, test: Data, device: str) -> list[float]:
    return with_loop(work, "captured", train, test, device)


def tuned_loop(work: Workload, method: str, train: Data, test: Data) -> float:
    kept, held_out = zip(*(part.split(len(part) * 9 // 10) for part in train), strict=True)
    trials = [work._replace(rate=work.rate * factor) for factor in (0.1, 0.3, 1, 3, 10, 30)]
    best = max(trials, key=lambda each: gpu_loop.train(each, method, kept, held_out, 1000, 1))
    return statistics.fmean(gpu_loop.train(best, method, train, test, seed, 1) for seed in SEEDS)


def with_offbeat(
    work: Workload, method: str, train: Data, test: Data, device: str, *, evaluator: str
) -> list[float]:
    problem = offbeat.problems.Supervised(
        model_factory=work.model,
        train=TensorDataset(*train),
        test=TensorDataset(*test),
        loss_function=cross_entropy,
        batch_size=work.batch_size,
        augment=work.augment,
    )
    settings = {
        "cluster": offbeat.Cluster(workers=gpu_loop.WORKERS),
        "budget": offbeat.Budget(epochs=work.epochs),
        "optimizer": partial(work.optimizer, lr=work.rate),
        "device": device,
        "evaluator": evaluator,
    }
    if method != "compare":
        return [offbeat.simulate(METHODS[method], problem, **settings).metrics[-1].accuracy]
    methods = [METHODS[name] for name in COMPARED]
    rows = offbeat.compare_methods(methods, problem, seeds=SEEDS, **settings).entries
    return [statistics.fmean(run.metrics[-1].accuracy for run in row.runs) for row in rows]


def measure(job: str, device: str, evaluator: str, rounds: int, *, quick: bool) -> figures.Part:
    sides = {"loop": with_loop, "offbeat": partial(with_offbeat, evaluator=evaluator)}
    if job in CAPTURED_TARGETS and device.startswith("cuda"):
        sides["captured loop"] = with_captured_loop
    name, method = job.split("-")
    work = WORKLOADS[name]
    if method in COMPARISON_EPOCHS:
        work = work._replace(epochs=COMPARISON_EPOCHS[method])
        method = "compare"
    few = work.data(16 * work.batch_size, 1), work.data(64, 2)
    data = few if quick else (work.data(work.train_size, 1), work.data(work.test_size, 2))
    part = figures.Part(name=job, title=job)
    for side in sides.values():
        side(work._replace(epochs=1), method.replace("compare", "async"), *few, device)
    for side in [*sides] * rounds:
        if device != "cpu":
            torch.cuda.synchronize()
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()
        began = time.perf_counter()
        accuracies = sides[side](work, method, *data, device)
        part.add(f"{side}, s", time.perf_counter() - began)
        if device != "cpu":
            part.add(f"{side}, reserved MB", torch.cuda.max_memory_reserved() / 1e6)
        if work.augment or name == "mlp":  # offbeat reports no accuracy for sequences.
            part.add(f"{side}, accuracy", statistics.fmean(accuracies))
    ratio = part.median("offbeat, s") / part.median("loop, s")
    part.compare("time relative to the loop", ratio, TARGETS[job])
    if "captured loop" in sides:
        ratio = part.median("offbeat, s") / part.median("captured loop, s")
        part.compare("time relative to the captured loop", ratio, CAPTURED_TARGETS[job])
    return part


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--jobs", nargs="+", choices=TARGETS, default=list(TARGETS))
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--evaluator", choices=["auto", "serial", "graph"], default="auto")
    parser.add_argument("--rounds", type=options.rounds, default=1)
    asked = parser.parse_args(arguments)
    parts: list[figures.Part] = []
    for job in asked.jobs:
        parts.append(measure(job, asked.device, asked.evaluator, asked.rounds, quick=asked.quick))
        figures.show(parts[-1:])
    options.write({part.name: part.as_json() for part in parts}, asked.out)


if __name__ == "__main__":
    main()
