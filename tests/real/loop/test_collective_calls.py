"""Observing the collectives of user code."""

import inspect
import threading

import pytest
import torch
import torch.distributed as dist
from torch.distributed import all_reduce

from offbeat.util.callers import OWN_COLLECTIVES, set_context_var
from tests.support.loop_ranks import destroy_group
from tests.support.runtime import observe_collectives


@pytest.fixture(autouse=True)
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    destroy_group()


@pytest.mark.filterwarnings("ignore:Dynamo does not know how to trace")
def test_observe_collectives_reports_operation_and_line_and_restores_process_group():
    before, outer, inner = dict(vars(dist.ProcessGroup)), [], []
    with observe_collectives(outer.append):
        with observe_collectives(inner.append):
            line = inspect.currentframe().f_lineno + 1
            all_reduce(torch.ones(1))
        dist.all_gather_object([None], "text")
        torch.compile(lambda x: (dist.barrier(), x + 1), backend="eager")(torch.ones(1))
    assert [(c.group, c.location, c.library) for c in inner] == [
        (dist.group.WORLD, f"{__file__}:{line}", None)
    ]
    assert [*dict.fromkeys(c.operation for c in outer)] == [
        "all_reduce",
        "all_gather_object",
        "barrier",
    ]
    assert all(call.location.startswith(__file__) for call in outer)
    assert dict(vars(dist.ProcessGroup)) == before


def run_as(module, file):
    exec(compile("dist.barrier()", file, "exec"), {"dist": dist, "__name__": module})


def test_observe_collectives_names_the_calling_library_and_ignores_other_threads_and_offbeat():
    calls = []
    with observe_collectives(calls.append):
        with set_context_var(OWN_COLLECTIVES):
            dist.barrier()
        thread = threading.Thread(target=dist.barrier)
        thread.start()
        thread.join()
        run_as("metrics.sync", "/lib/site-packages/metrics/sync.py")
    assert [(c.library, c.location.partition(":")[0]) for c in calls] == [("metrics", __file__)]


def test_an_observer_that_raises_prevents_the_collective():
    def refuse(call):
        raise ValueError(call.operation)

    output = [torch.zeros(1)]
    with observe_collectives(refuse), pytest.raises(ValueError, match="all_gather"):
        dist.all_gather(output, torch.ones(1))
    assert output[0].item() == 0
