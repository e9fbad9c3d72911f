"""The short simulation of each method that its timeline shows."""

import dataclasses
import functools

from offbeat import Cluster, Method
from offbeat.cluster import Lognormal
from offbeat.methods import LocalSGD
from offbeat.problems import Digits
from offbeat.runs.run import Run
from offbeat.testing import simulated, small_experiment

WORKERS = 4
STEP_MS = 10
SLOWDOWN = 2.5
SETUP = (
    f"{WORKERS} simulated workers. A gradient takes about {STEP_MS} ms, but {SLOWDOWN} times as "
    "long on worker 0. Sending the model takes 2 ms."
)
PROBLEM = Digits()
MODEL_BYTES = sum(parameter.nbytes for parameter in PROBLEM.model().parameters())
CLUSTER = Cluster(
    workers=WORKERS,
    compute=Lognormal(seconds=STEP_MS / 1000, sigma=0.1),
    slow={0: SLOWDOWN},
    bandwidth=MODEL_BYTES / 0.002,
)
SHORT_PERIODS = {"local_steps": 3, "period": 3, "block_steps": 2, "switch": 2, "bound": 1}
"""Settings under which a few steps show a whole round, for the methods that have them."""
OVERRIDES = {
    "RingmasterSGD": {"delay_threshold": 4},
    "HierarchicalLocalSGD": {"local_steps": 2},
    "SlowMo": {"inner": LocalSGD(local_steps=3)},
    "StreamingDiLoCo": {"local_steps": 4, "overlap": 1},
    "DecoupledDiLoCo": {"local_steps": 6},
}


def shortened(method: Method) -> Method:
    settings = {name: value for name, value in SHORT_PERIODS.items() if hasattr(method, name)}
    return dataclasses.replace(method, **settings | OVERRIDES.get(type(method).__name__, {}))


def milliseconds(method: Method) -> int:
    """Return the length of a method's timeline."""
    return 150 if method.family == LocalSGD.family else 75


@functools.cache
def short_run(method: Method) -> Run:
    """Simulate `shortened(method)` beyond the end of its timeline."""
    steps = milliseconds(method) // STEP_MS + 2
    experiment = small_experiment(
        shortened(method), workers=WORKERS, steps=steps, problem=PROBLEM, cluster=CLUSTER
    )
    return simulated(dataclasses.replace(experiment, evaluate_every=experiment.budget.samples))
