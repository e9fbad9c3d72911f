"""A careful hand-written simulation on a GPU.

Its data is on the GPU, it augments whole batches there, and it never waits between evaluations.
The method `captured` is `async` with its gradient as one CUDA graph, as an expert would write it.
"""

import heapq
import random
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from benchmarks.common.gpu_workloads import Data, Workload, cross_entropy

WORKERS, LOCAL_STEPS = 8, 4
Step = Callable[[int, Tensor], None]
"""Takes the number of a gradient, from 1, and the rows of its minibatch."""
Loss = Callable[[nn.Module, Tensor], Tensor]
"""Takes a model and the rows of a minibatch."""
Gradient = Callable[[list[Tensor], Tensor], Sequence[Tensor]]
"""Takes the values of the parameters and the rows of a minibatch."""


def eager_gradient(net: nn.Module, loss: Loss) -> Gradient:
    live = list(net.parameters())

    def gradient(values: list[Tensor], rows: Tensor) -> Sequence[Tensor]:
        for parameter, value in zip(live, values, strict=True):
            parameter.data = value
        return torch.autograd.grad(loss(net, rows), live)

    return gradient


def captured_gradient(net: nn.Module, loss: Loss, example_rows: Tensor) -> Gradient:
    live = list(net.parameters())
    static_rows = example_rows.clone()
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        for _ in range(2):
            torch.autograd.grad(loss(net, static_rows), live)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=stream):
        gradients = torch.autograd.grad(loss(net, static_rows), live)

    @torch.no_grad()
    def gradient(values: list[Tensor], rows: Tensor) -> Sequence[Tensor]:
        torch._foreach_copy_(live, values)
        static_rows.copy_(rows)
        graph.replay()
        return gradients

    return gradient


def asynchronous(net: nn.Module, work: Workload, gradient_at: Gradient) -> Step:
    server = [parameter.detach().clone() for parameter in net.parameters()]
    stale = [[parameter.clone() for parameter in server] for _ in range(WORKERS)]
    optimizer = work.optimizer(server, work.rate)
    events = [(0.0, worker) for worker in range(WORKERS)]

    def step(number: int, rows: Tensor) -> None:
        now, worker = heapq.heappop(events)
        heapq.heappush(events, (now + random.lognormvariate(0, 0.25), worker))
        gradients = gradient_at(stale[worker], rows)
        for parameter, gradient in zip(server, gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
        torch._foreach_copy_(stale[worker], server)

    return step


def all_reduce(net: nn.Module, work: Workload, loss: Loss) -> Step:
    optimizer = work.optimizer(list(net.parameters()), work.rate)

    def step(number: int, rows: Tensor) -> None:
        (loss(net, rows) / WORKERS).backward()
        if number % WORKERS == 0:
            optimizer.step()
            optimizer.zero_grad()

    return step


def averaging(nets: list[nn.Module], work: Workload, loss: Loss, *, on_ring: bool) -> Step:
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

    def step(number: int, rows: Tensor) -> None:
        worker = number % WORKERS
        loss(nets[worker], rows).backward()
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
    count = int(work.epochs * len(x)) // work.batch_size
    batches = torch.randint(len(x), (count, work.batch_size), device=x.device)

    def loss(net: nn.Module, rows: Tensor) -> Tensor:
        batch = x[rows], y[rows]
        inputs, targets = work.augment(*batch) if work.augment else batch
        return cross_entropy(net(inputs), targets)

    if has_own_models:
        step = averaging(nets, work, loss, on_ring=method == "ring")
    elif method == "async":
        step = asynchronous(nets[0], work, eager_gradient(nets[0], loss))
    elif method == "captured":
        step = asynchronous(nets[0], work, captured_gradient(nets[0], loss, batches[0]))
    else:
        step = all_reduce(nets[0], work, loss)
    accuracy = 0.0
    for number, rows in enumerate(batches, 1):
        step(number, rows)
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
