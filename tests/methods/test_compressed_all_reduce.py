"""Compressed all-reduce SGD and PowerSGD: error feedback, and comparison with PyTorch's hook."""

import dataclasses
import math

import pytest
import torch
from torch import nn

from offbeat.cluster import Cluster
from offbeat.compression import QSGD, Compressed, Half, Identity, RandomK, Sign, TopK
from offbeat.core.messages import codec_of
from offbeat.methods import AllReduceSGD, CompressedAllReduceSGD, PowerSGD, RingAllReduceSGD
from offbeat.methods.compressed_all_reduce import ErrorMemory
from offbeat.methods.power_sgd import LowRank, orthonormal
from offbeat.problems import Digits, Split, Supervised
from offbeat.simulator.simulation import Simulation
from offbeat.tensors.parameters import Layout
from offbeat.testing import Quadratic, simulated
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.experiments import small_experiment
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.power_sgd_ranks import STEPS, WORKERS, experiment, main
from tests.support.theory import by_hand, close

LOSSY = [TopK(fraction=0.2), RandomK(fraction=0.5), Sign(), QSGD(bits=2, unbiased=False), Half()]


# Compressed all-reduce SGD


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3, 4])
def test_identity_compression_is_bitwise_identical_to_all_reduce(workers):
    settings = {"workers": workers, "momentum": 0.9}
    whole = simulated(small_experiment(RingAllReduceSGD(), **settings))
    for feedback in (True, False):
        method = CompressedAllReduceSGD(compressor=Identity(), error_feedback=feedback)
        assert torch.equal(simulated(small_experiment(method, **settings)).vector, whole.vector)


def test_identity_compression_equals_all_reduce_on_a_neural_network():
    methods = (AllReduceSGD(), CompressedAllReduceSGD(compressor=Identity()))
    runs = [simulated(small_experiment(m, problem=Digits(), steps=5)) for m in methods]
    assert torch.equal(runs[0].vector, runs[1].vector)


class Watched(Simulation):
    """Records the messages that each node sends."""

    def __init__(self, planned):
        super().__init__(planned)
        self.sent = {rank: [] for rank in self.setup.workers}

    def send(self, node, to, message):
        # Every peer gets the same message, so record only the one to the next rank.
        if to == (node.rank + 1) % len(node.workers):
            self.sent[node.rank].append(codec_of(type(message)).copy(message))
        super().send(node, to, message)


@pytest.mark.parametrize("compressor", LOSSY, ids=str)
def test_sent_values_plus_the_error_memory_sum_to_all_gradients(compressor):
    planned = small_experiment(CompressedAllReduceSGD(compressor=compressor), steps=30)
    simulation = Watched(planned)
    assert simulation.run().error is None
    gradient = by_hand(planned)
    layout = simulation.nodes[0].layout
    decompressed = [
        [compressor.decompress(message, layout) for message in simulation.sent[rank]]
        for rank in range(4)
    ]
    x = torch.zeros(8, dtype=torch.float64)
    totals = torch.zeros(4, 8, dtype=torch.float64)
    for step in range(30):
        totals += torch.stack([gradient(x, rank, step) for rank in range(4)])
        x = x - 0.05 * torch.stack([sent[step] for sent in decompressed]).mean(dim=0)
    close(simulation.nodes[2].parameters, x)
    for node, sent, total in zip(simulation.nodes, decompressed, totals, strict=True):
        kept = node.state(ErrorMemory).error
        assert kept.any() or compressor == Half()
        close(torch.stack(sent).sum(dim=0) + kept, total)


def test_top_k_with_error_feedback_matches_its_formula():
    planned = small_experiment(
        CompressedAllReduceSGD(compressor=TopK(fraction=0.25)), workers=3, steps=20, momentum=0.5
    )
    gradient = by_hand(planned)
    x, m = torch.zeros(2, 8, dtype=torch.float64)
    e = torch.zeros(3, 8, dtype=torch.float64)
    for step in range(20):
        p = torch.stack([gradient(x, rank, step) for rank in range(3)]) + e
        q = torch.zeros_like(p)
        for row in range(3):
            largest = p[row].abs().argsort(descending=True)[:2]
            q[row, largest] = p[row, largest]
        e = p - q
        m = 0.5 * m + q.mean(dim=0)
        x = x - 0.05 * m
    close(simulated(planned).vector, x)


def test_without_error_feedback_no_error_is_stored():
    method = CompressedAllReduceSGD(compressor=QSGD(bits=4), error_feedback=False)
    simulation = Simulation(small_experiment(method, steps=10))
    assert simulation.run().error is None
    assert all(node.state(ErrorMemory).error is None for node in simulation.nodes)


# Karimireddy et al. 2019, section 3: every gradient has the signs of (1, -1) or of (-1, 1).
@pytest.mark.slow
def test_error_feedback_converges_where_plain_sign_compression_does_not():
    rows = torch.tensor([[1.5, -0.5], [-0.5, 1.5]], dtype=torch.float64).repeat(50, 1)
    data = Split(rows, torch.zeros(100, 1, dtype=torch.float64))

    def both_at_one():
        module = nn.Linear(2, 1, bias=False).double()
        nn.init.ones_(module.weight)
        return module

    problem = Supervised(
        model_factory=both_at_one,
        train=data,
        test=data,
        loss_function=nn.functional.mse_loss,
        batch_size=1,
    )
    ends = {}
    for feedback in (True, False):
        method = CompressedAllReduceSGD(compressor=Sign(), error_feedback=feedback)
        run = simulated(small_experiment(method, problem=problem, workers=2, steps=400, lr=0.05))
        ends[feedback] = run.vector
    assert ends[True].abs().max() < 1e-4
    assert ends[False].sum().item() == pytest.approx(2.0, abs=1e-12)


def test_messages_have_the_compressed_size():
    # d = 8 doubles: a message is its header and k entries of 12 bytes.
    header = codec_of(Compressed).header.size
    for compressor, body in ((Identity(), 64), (TopK(fraction=0.25), 24), (Sign(), 1 + 4 * 8)):
        method = CompressedAllReduceSGD(compressor=compressor)
        messages = simulated(small_experiment(method, steps=3)).trace.messages
        assert set(messages["bytes"]) == {header + body}
        assert len(messages) == 3 * 4 * 3


def test_stronger_compression_shortens_the_simulated_run_on_a_slow_link():
    cluster = Cluster(workers=4, latency=0.0, bandwidth=1e6)
    seconds = [
        simulated(
            small_experiment(
                CompressedAllReduceSGD(compressor=compressor),
                problem=Quadratic(dimension=10_000, samples=16),
                cluster=cluster,
                steps=4,
            )
        ).seconds
        for compressor in (Identity(), QSGD(), Sign(), TopK(fraction=0.01))
    ]
    # 80 kB to each of three others, then an eighth of it, a sixty-fourth, and 1.2 kB.
    assert seconds[0] - seconds[1] == pytest.approx(3 * 3 * 0.07, rel=0.05)
    assert seconds == sorted(seconds, reverse=True)


@pytest.mark.slow
def test_error_feedback_with_a_non_contractive_compressor_diverges_and_is_rejected():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Unchecked(CompressedAllReduceSGD):
        def validate(self, workers):
            pass

    settings = {"problem": Quadratic(dimension=400, samples=400), "steps": 60, "lr": 0.01}
    kept = {}
    for compressor in (QSGD(bits=2), QSGD(bits=2, unbiased=False)):
        simulation = Simulation(small_experiment(Unchecked(compressor=compressor), **settings))
        simulation.run()
        kept[compressor.unbiased] = simulation.nodes[0].state(ErrorMemory).error.norm()
    assert not kept[True] < 1e6 * kept[False]
    with pytest.raises(ValueError, match=r"got QSGD\(bits=2, .*\); the error would grow"):
        CompressedAllReduceSGD(compressor=QSGD(bits=2)).validate(4)
    CompressedAllReduceSGD(compressor=QSGD(bits=2), error_feedback=False).validate(4)


# PowerSGD


def test_power_sgd_without_compression_is_bitwise_identical_to_all_reduce():
    bare = simulated(small_experiment(AllReduceSGD(), problem=Digits(), steps=5))
    method = PowerSGD(min_compression_rate=math.inf)
    assert torch.equal(
        simulated(small_experiment(method, problem=Digits(), steps=5)).vector, bare.vector
    )


def test_power_sgd_compresses_only_matrices_that_shrink_enough():
    names = ("bias", "matrix", "filters", "square", "none")
    layout = Layout(names, ((7,), (30, 20), (8, 4, 3, 3), (4, 4), (0, 5)))
    found = PowerSGD(rank=2, min_compression_rate=2.0).matrices(layout)
    assert [(M.rows, M.columns, M.rank) for M in found] == [(30, 20, 2), (8, 36, 2)]
    assert [M.span.start for M in found] == [7, 607]
    # 30 * 20 / (2 * (30 + 20)) is 6, and not more than 6.
    assert len(PowerSGD(rank=2, min_compression_rate=6.0).matrices(layout)) == 0
    assert len(PowerSGD(rank=2, min_compression_rate=5.9).matrices(layout)) == 1
    assert not PowerSGD(rank=50).matrices(layout)


def test_the_orthonormal_basis_spans_even_rank_deficient_matrices():
    P = torch.randn(9, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    for matrix in (P, P @ torch.ones(3, 3).double(), torch.zeros(9, 3).double()):
        basis = orthonormal(matrix)
        close(basis.T @ basis, torch.eye(3).double())
        close(basis @ (basis.T @ matrix), matrix)
    assert orthonormal(P.bfloat16()).dtype == torch.bfloat16


def by_formula(planned, steps):
    """Run PowerSGD with the paper's matrix formulas and gradients from autograd.

    Returns the parameters (d,) after each step, the errors of PyTorch's hook by worker and matrix,
    our errors minus those, and the sum of the mean gradients minus the sum of the applied ones
    (d,).
    """
    setup, method = ExperimentSetup(planned), planned.method
    module = setup.models.make()
    layout, n = Layout.of(module), planned.cluster.workers
    matrices = method.matrices(layout)
    Qs = method.first_factors(layout, torch.zeros(1).double(), planned.seed)
    Es = [[torch.zeros(M.rows, M.columns).double() for M in matrices] for _ in range(n)]
    apart = [[torch.zeros_like(E) for E in kept] for kept in Es]
    optimizer = planned.optimizer(module.parameters())
    after, left = [], torch.zeros(layout.size).double()
    for step in range(steps):
        gradients = []
        for rank in range(n):
            rows = setup.batches[rank].indices(step)
            train = setup.data.train
            optimizer.zero_grad()
            nn.functional.mse_loss(module(train.inputs[rows]), train.targets[rows]).backward()
            gradients.append(layout.flatten([p.grad for p in module.parameters()]))
        mean = torch.stack(gradients).mean(dim=0)
        left += mean
        for k, M in enumerate(matrices):
            Ms = [g[M.span].view(M.rows, M.columns) + Es[i][k] for i, g in enumerate(gradients)]
            P, _ = torch.linalg.qr(sum(m @ Qs[k] for m in Ms) / n)
            Qs[k] = sum(m.T @ P for m in Ms) / n
            for i, m in enumerate(Ms):
                Es[i][k] = m - P @ Qs[k].T  # The error as PyTorch's hook computes it.
                apart[i][k] += P @ (Qs[k] - (m + apart[i][k]).T @ P).T
            mean[M.span] = (P @ Qs[k].T).reshape(-1)
        left -= mean
        for parameter, view in zip(module.parameters(), layout.views(mean), strict=True):
            parameter.grad = view.clone()
        optimizer.step()
        after.append(layout.flatten([p.detach() for p in module.parameters()]))
    return after, Es, apart, left


@pytest.mark.parametrize("rank", [1, 3])
def test_power_sgd_matches_its_formula(rank):
    planned = experiment(rank)
    simulation = Simulation(planned)
    assert simulation.run().error is None
    after, Es, apart, left = by_formula(planned, STEPS)
    for node in simulation.nodes:
        close(node.parameters, after[-1])
    kept = [node.state(LowRank).errors for node in simulation.nodes]
    for k, M in enumerate(planned.method.matrices(simulation.nodes[0].layout)):
        # Each worker's error differs from the hook's, but the means are equal.
        for ours, theirs, difference in zip(kept, Es, apart, strict=True):
            assert difference[k].abs().max() > 1e-3
            close(ours[k] - theirs[k], difference[k])
        close(sum(E[k] for E in kept) / WORKERS, sum(E[k] for E in Es) / WORKERS)
        # The mean error is the part of the gradients that has not been applied.
        close(sum(E[k] for E in kept).reshape(-1) / WORKERS, left[M.span])


@pytest.fixture(scope="module")
def hook_s(tmp_path_factory: pytest.TempPathFactory) -> list:
    """Return the hook's parameters (steps, d) and final errors (d,), by worker and rank r."""
    folder = tmp_path_factory.mktemp("hook")
    assert_fine(run_ranks(main, WORKERS, folder))
    return [torch.load(folder / f"{rank}.pt") for rank in range(WORKERS)]


@pytest.mark.linux
@pytest.mark.slow
def test_power_sgd_matches_the_pytorch_hook(hook_s):
    for rank in (1, 2, 3):
        after = hook_s[0][rank][0]
        assert len(after) == STEPS
        assert torch.equal(after, hook_s[1][rank][0])
        for steps in (1, 2, STEPS):
            ours = simulated(experiment(rank, steps)).vector
            close(ours, after[steps - 1])


@pytest.mark.linux
@pytest.mark.parametrize("rank", [1, 2, 3])
def test_power_sgd_errors_differ_from_the_pytorch_hook_as_documented(hook_s, rank):
    planned = experiment(rank)
    simulation = Simulation(planned)
    assert simulation.run().error is None
    _, _, apart, _ = by_formula(planned, STEPS)
    for node in simulation.nodes:
        _, errors = hook_s[node.rank][rank]
        kept = node.state(LowRank).errors
        for k, M in enumerate(planned.method.matrices(node.layout)):
            close(kept[k] - errors[M.span].view_as(kept[k]), apart[node.rank][k])


def test_power_sgd_sends_only_factors_and_uncompressed_tensors():
    # The matrices are 32 x 64 and 10 x 32. The second would not shrink by more than a factor of 5.
    method = PowerSGD(rank=2, min_compression_rate=5.0)
    planned = small_experiment(
        method, problem=Digits(hidden=32), steps=2, workers=2, cluster=Cluster(workers=2)
    )
    simulation = Simulation(planned)
    run = simulation.run()
    layout = simulation.nodes[0].layout
    [M] = method.matrices(layout)
    assert (M.rows, M.columns) == (32, 64)
    others = layout.size - 32 * 64
    messages = run.trace.messages
    # Two collectives per step. In a ring of two, each worker sends as many numbers as it reduces.
    numbers = sum(messages["bytes"]) / 4
    assert numbers == pytest.approx(2 * 2 * (others + (32 + 64) * 2), rel=0.15)


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (PowerSGD(rank=0), "rank is 0; it must be at least 1"),
        (PowerSGD(min_compression_rate=0.5), "min_compression_rate is 0.5; it must be at least 1"),
    ],
)
def test_bad_settings_are_refused(method, text):
    with pytest.raises(ValueError, match=text):
        method.validate(4)
