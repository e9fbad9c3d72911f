import torch
from torch import nn

import offbeat
from offbeat.experiments.training.gradient_backends import PendingGradient, SerialEvaluator
from offbeat.experiments.training.vmap import VmapEvaluator
from offbeat.methods import AsyncSGD
from offbeat.problems import Digits


def test_snapshots_may_change_after_a_request_and_batch_sizes_may_differ():
    problem = Digits(hidden=4)
    batched, serial = (
        backend(problem.model(), problem.loss, problem.data().train)
        for backend in (VmapEvaluator, SerialEvaluator)
    )
    live, pairs = serial.buffer.flat.clone(), []
    for k in range(7):
        indices = k + torch.arange(2 + k % 2)
        pairs.append(
            (PendingGradient(live, indices.numpy(), k), PendingGradient(live.clone(), indices, k))
        )
        batched.ask(pairs[-1][0])
        live.mul_(1.1)
    batched.drop(pairs.pop(2)[0])
    for job, expected in pairs:
        batched.answer(job)
        serial.answer(expected)
        torch.testing.assert_close(job.vector, expected.vector)


class Branching(nn.Linear):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


def test_fallback_from_a_full_vmap_batch_equals_the_serial_backend(monkeypatch):
    monkeypatch.setattr(VmapEvaluator, "SIZES", (4,))
    monkeypatch.setattr(Digits, "model", lambda _: Branching(64, 10))
    settings = {"cluster": offbeat.Cluster(workers=7), "budget": offbeat.Budget(samples=320)}
    for method in AsyncSGD(), offbeat.methods.Hogwild():
        run, serial = (
            offbeat.simulate(method, evaluator=name, **settings) for name in ("auto", "serial")
        )
        assert (run.error, run.resolved["evaluator"]) == (None, "serial")
        assert torch.equal(run.vector, serial.vector)
