"""Distributed training methods and their registry, `METHODS`.

A method is imported when it is first used. Using `METHODS` imports all of them.

Each method defines `step`, which a worker runs repeatedly, and `serve` if it has servers.
`core/method.py` explains the class variables that they declare, such as `serial` and `ledger`.

Start with `async_sgd.py`.
"""

from __future__ import annotations

import importlib
import importlib.util
from typing import TYPE_CHECKING, Any

from ..core.method import Method
from .names import class_name_of

if TYPE_CHECKING:
    from .accumulated import AccumulatedAsyncSGD as AccumulatedAsyncSGD
    from .ad_psgd import ADPSGD as ADPSGD
    from .all_reduce import AllReduceSGD as AllReduceSGD
    from .all_reduce import RingAllReduceSGD as RingAllReduceSGD
    from .async_local_sgd import AsyncLocalSGD as AsyncLocalSGD
    from .async_sgd import AsyncSGD as AsyncSGD
    from .averaged_async import AveragedAsyncSGD as AveragedAsyncSGD
    from .backup_sync import BackupSyncSGD as BackupSyncSGD
    from .bmuf import BMUF as BMUF
    from .choco_sgd import ChocoSGD as ChocoSGD
    from .compressed_all_reduce import CompressedAllReduceSGD as CompressedAllReduceSGD
    from .d_psgd import DPSGD as DPSGD
    from .dana import DANA as DANA
    from .dc_asgd import AdaptiveDelayCompensatedSGD as AdaptiveDelayCompensatedSGD
    from .dc_asgd import DelayCompensatedSGD as DelayCompensatedSGD
    from .decoupled_diloco import DecoupledDiLoCo as DecoupledDiLoCo
    from .delay_adaptive import DelayAdaptiveSGD as DelayAdaptiveSGD
    from .demo import DeMo as DeMo
    from .des_loc import DESLOC as DESLOC
    from .diloco import DiLoCo as DiLoCo
    from .dispatched_async_sgd import DispatchedAsyncSGD as DispatchedAsyncSGD
    from .downpour import Downpour as Downpour
    from .easgd import ElasticAveragingSGD as ElasticAveragingSGD
    from .fed_avg import FedAvg as FedAvg
    from .fed_buff import FedBuff as FedBuff
    from .fed_prox import FedProx as FedProx
    from .gradient_tracking import GradientTracking as GradientTracking
    from .hierarchical_local_sgd import HierarchicalLocalSGD as HierarchicalLocalSGD
    from .hogwild import Hogwild as Hogwild
    from .local_sgd import LocalSGD as LocalSGD
    from .malenia import MaleniaSGD as MaleniaSGD
    from .noloco import NoLoCo as NoLoCo
    from .post_local_sgd import PostLocalSGD as PostLocalSGD
    from .power_sgd import PowerSGD as PowerSGD
    from .relay_sgd import RelaySGD as RelaySGD
    from .rennala import RennalaSGD as RennalaSGD
    from .ringleader import RingleaderASGD as RingleaderASGD
    from .ringmaster import RingmasterSGD as RingmasterSGD
    from .round_robin import RoundRobinSGD as RoundRobinSGD
    from .scaffold import SCAFFOLD as SCAFFOLD
    from .sgd import SGD as SGD
    from .sgp import StochasticGradientPush as StochasticGradientPush
    from .slowmo import SlowMo as SlowMo
    from .softsync import SoftsyncSGD as SoftsyncSGD
    from .sparse_async_sgd import SparseAsyncSGD as SparseAsyncSGD
    from .sparse_loco import SparseLoCo as SparseLoCo
    from .sparta import SPARTA as SPARTA
    from .stale_synchronous import StaleSynchronousSGD as StaleSynchronousSGD
    from .streaming_diloco import StreamingDiLoCo as StreamingDiLoCo
    from .sync_sgd import SyncSGD as SyncSGD

METHODS: dict[str, type[Method]]
"""The built-in methods, by class name."""
_MODULES = {
    "SGD": "sgd",
    "AllReduceSGD": "all_reduce",
    "RingAllReduceSGD": "all_reduce",
    "CompressedAllReduceSGD": "compressed_all_reduce",
    "DeMo": "demo",
    "PowerSGD": "power_sgd",
    "SyncSGD": "sync_sgd",
    "BackupSyncSGD": "backup_sync",
    "StaleSynchronousSGD": "stale_synchronous",
    "AsyncSGD": "async_sgd",
    "AveragedAsyncSGD": "averaged_async",
    "RoundRobinSGD": "round_robin",
    "AccumulatedAsyncSGD": "accumulated",
    "SoftsyncSGD": "softsync",
    "DelayAdaptiveSGD": "delay_adaptive",
    "RennalaSGD": "rennala",
    "RingmasterSGD": "ringmaster",
    "MaleniaSGD": "malenia",
    "RingleaderASGD": "ringleader",
    "Downpour": "downpour",
    "SparseAsyncSGD": "sparse_async_sgd",
    "DispatchedAsyncSGD": "dispatched_async_sgd",
    "DelayCompensatedSGD": "dc_asgd",
    "AdaptiveDelayCompensatedSGD": "dc_asgd",
    "DANA": "dana",
    "Hogwild": "hogwild",
    "DPSGD": "d_psgd",
    "GradientTracking": "gradient_tracking",
    "RelaySGD": "relay_sgd",
    "ADPSGD": "ad_psgd",
    "StochasticGradientPush": "sgp",
    "ChocoSGD": "choco_sgd",
    "LocalSGD": "local_sgd",
    "PostLocalSGD": "post_local_sgd",
    "HierarchicalLocalSGD": "hierarchical_local_sgd",
    "SlowMo": "slowmo",
    "BMUF": "bmuf",
    "DiLoCo": "diloco",
    "StreamingDiLoCo": "streaming_diloco",
    "DecoupledDiLoCo": "decoupled_diloco",
    "SparseLoCo": "sparse_loco",
    "DESLOC": "des_loc",
    "SPARTA": "sparta",
    "FedAvg": "fed_avg",
    "FedProx": "fed_prox",
    "SCAFFOLD": "scaffold",
    "FedBuff": "fed_buff",
    "ElasticAveragingSGD": "easgd",
    "NoLoCo": "noloco",
    "AsyncLocalSGD": "async_local_sgd",
}
"""The module of each method, in the order of `METHODS`."""

__all__ = ["METHODS", "method_class", *_MODULES]  # pyright: ignore[reportUnsupportedDunderAll]


def method_class(name: str) -> type[Method]:
    """Return a method by its class name or its paper's name in any case, such as "dc-asgd".

    Raises:
        ValueError: If no built-in method has this name.
    """
    methods: dict[str, type[Method]] = _load("METHODS")
    if (method_type := methods.get(class_name_of(name))) is None:
        raise ValueError(f"unknown method {name:.200}; choose from {', '.join(methods)}")
    return method_type


def _load(name: str) -> Any:
    """Import `METHODS`, a method's class or a submodule on first use, and cache it."""
    if name == "METHODS":
        value = {method: _load(method) for method in _MODULES}
    elif name in _MODULES:
        value = getattr(importlib.import_module(f".{_MODULES[name]}", __name__), name)
    elif name.isidentifier() and importlib.util.find_spec(f".{name}", __name__):
        value = importlib.import_module(f".{name}", __name__)
    else:
        # The lookup imports every method, so skip it for probes such as `__wrapped__`.
        meant = class_name_of(name) if name[:1].isupper() else name
        hint = f"; the class is named {meant}" if meant in _MODULES else ""
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}{hint}")
    return globals().setdefault(name, value)


if not TYPE_CHECKING:  # Otherwise, type checkers would accept any misspelled name.
    __getattr__ = _load


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
