"""A careful hand-written simulation on a GPU.

Its data is on the GPU, it augments whole batches there, and it never waits between evaluations.
"""

import heapq
import random
from collections.abc import Callable

import torch
from torch import Tensor, nn

from benchmarks.common.gpu_workloads import Data, Workload, cross_entropy

WORKERS, LOCAL_STEPS = 8, 4
Step = Callable[[int, Tensor, Tensor], None]
"""Takes the number of a gradient, from 1, and its minibatch."""


def asynchronous(nets: list[nn.Module], work: Workload) -> Step:
    live = list(nets[0].parameters())
    server = [parameter.detach().clone() for parameter in live]
    stale = [[parameter.clone() for parameter in server] for _ in range(WORKERS)]
    optimizer = work.optimizer(server, work.rate)
    events = [(0.0, worker) for worker in range(WORKERS)]

    def step(number: int, inputs: Tensor, targets: Tensor) -> None:
        now, worker = heapq.heappop(events)
        heapq.heappush(events, (now + random.lognormvariate(0, 0.25), worker))
        for parameter, value in zip(live, stale[worker], strict=True):
            parameter.data = value
        gradients = torch.autograd.grad(cross_entropy(nets[0](inputs), targets), live)
        for parameter, gradient in zip(server, gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
        torch._foreach_copy_(stale[worker], server)

    return step


def all_reduce(nets: list[nn.Module], work: Workload) -> Step:
    optimizer = work.optimizer(list(nets[0].parameters()), work.rate)

    def step(number: int, inputs: Tensor, targets: Tensor) -> None:
        (cross_entropy(nets[0](inputs), targets) / WORKERS).backward()
        if number % WORKERS == 0:
            optimizer.step()
            optimizer.zero_grad()

    return step


def averaging(nets: list[nn.Module], work: Workload, *, on_ring: bool) -> Step:
    models = [list(net.parameters()) for net in nets]
    optimizers = [work.optimizer(parameters, work.rate) for parameters in models]
    period = WORKERS * (1 if on_ring else LOCAL_STEPS)

    @torch.no_grad()
    def average() -> None:
        flat = torch.stack([nn.utils.parameters_to_vector(each) for each in models])
        if on_ring:
            rows = (flat + flat.roll(1, 0) + flat.roll(-1, 0)) / 3
        else:
            rows = flat.mean(0).expand_as(flat)
        for parameters, row in zip(models, rows, strict=True):
            parts = row.split([parameter.numel() for parameter in parameters])
            torch._foreach_copy_(parameters, list(map(Tensor.view_as, parts, parameters)))

    def step(number: int, inputs: Tensor, targets: Tensor) -> None:
        worker = number % WORKERS
        cross_entropy(nets[worker](inputs), targets).backward()
        optimizers[worker].step()
        optimizers[worker].zero_grad()
        if number % period == 0:
            average()

    return step


def train(work: Workload, method: str, data: Data, test: Data, seed: int, tests: int) -> float:
    """Return the final accuracy. It is measured `tests` times."""
    torch.manual_seed(seed)
    random.seed(seed)
    x, y = data
    has_own_models = method in ("local", "ring")
    nets = [work.model().to(x.device) for _ in range(WORKERS if has_own_models else 1)]
    for other in nets[1:]:
        other.load_state_dict(nets[0].state_dict())
    if has_own_models:
        step = averaging(nets, work, on_ring=method == "ring")
    else:
        step = (asynchronous if method == "async" else all_reduce)(nets, work)
    count = int(work.epochs * len(x)) // work.batch_size
    batches = torch.randint(len(x), (count, work.batch_size), device=x.device)
    accuracy = 0.0
    for number, rows in enumerate(batches, 1):
        batch = x[rows], y[rows]
        step(number, *(work.augment(*batch) if work.augment else batch))
        if number * tests // count > (number - 1) * tests // count:
            accuracy = accuracy_of(nets[0], test)
    return accuracy


@torch.no_grad()
def accuracy_of(net: nn.Module, test: Data) -> float:
    inputs, targets = test
    net.eval()
    guesses = torch.cat([net(part).argmax(-1) for part in inputs.split(512)])
    net.train()
    return (guesses == targets).float().mean().item()
