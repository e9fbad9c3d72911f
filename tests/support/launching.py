"""Start jobs with `offbeat launch`."""

import contextlib
import gc
import os

import torch.distributed as dist

from offbeat.experimental.launch import hooks
from offbeat.experimental.launch.environment import Settings
from offbeat.methods import (
    AllReduceSGD,
)


def select(method, **settings):
    Settings(method=method, options={"timeout": 120}, **settings).export()
    hooks._session.cache_clear()


@contextlib.contextmanager
def job(method, **settings):
    """Without `keeps_ddp=True`, AllReduceSGD runs on offbeat's runtime too."""
    select(method, **settings)
    try:
        yield
        hooks.finish(succeeded=True)
    finally:
        hooks.finish(succeeded=False)


def start(**settings):
    select(AllReduceSGD(), **settings)
    hooks.install()
    gc.freeze()  # Speeds up the garbage collection before each search for optimizers.


def connect():
    os.environ.update(LOCAL_WORLD_SIZE="2", GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo")
