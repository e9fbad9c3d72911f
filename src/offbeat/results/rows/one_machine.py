"""The baseline of a comparison: `SGD` on one worker of the cluster's normal speed."""

from __future__ import annotations

from ...cluster import Cluster
from ...runs.run import Run

ONE_MACHINE = "SGD (one machine)"
_OF_ONE_WORKER = ("compute", "optimizer_seconds", "parameters", "dtype", "shapes")
"""The fields of `Cluster` that determine the speed of a single worker."""


def alone(cluster: Cluster) -> Cluster:
    """Return one of a cluster's workers, without its slowdowns, links and faults."""
    return Cluster(workers=1, **{name: getattr(cluster, name) for name in _OF_ONE_WORKER})


def needs_several_workers(setting: str) -> bool:
    """Return whether a setting, given by its dotted name, does not apply to one machine."""
    owner, *fields = setting.split(".")
    if owner == "cluster" and fields:
        return fields[0] not in _OF_ONE_WORKER
    return owner == "partition"


def is_one_machine(run: Run) -> bool:
    return (run.description.method, run.description.workers) == ("SGD", 1)
