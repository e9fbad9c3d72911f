"""A parameter server steps with the hyperparameters of the worker that sent the gradient."""

import pytest
import torch
import torch.distributed as dist
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR

from offbeat import distribute, methods
from tests.support.loop_job import flat
from tests.support.loop_ranks import assert_fine, destroy_group, rank_and_size, run_ranks
from tests.support.releases import unpack
from tests.support.runtime import replay_loop


def weights():
    """Each rank's gradient is 1 for its own weight and 0 for the other."""
    model = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def train(model, optimizer, scheduler, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.eye(2)[rank_and_size()[0]]).backward()
        optimizer.step()
        scheduler.step()


def cycling(model):
    sgd = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    return sgd, OneCycleLR(sgd, 0.5, total_steps=13)


def record(out):
    """Rank 1 begins when rank 0 has finished its schedule."""
    dist.init_process_group("gloo")
    rank, (sgd, scheduler) = dist.get_rank(), cycling(model := weights())
    with distribute(model, sgd, method=methods.AsyncSGD(), record=out / "job") as optimizer:
        train(model, optimizer, scheduler, 12 * (rank == 0))
        dist.barrier()
        train(model, optimizer, scheduler, 12 * (rank == 1))
        dist.barrier()
    if rank == 0:
        torch.save(flat(model), out / "job" / "final.pt")
    destroy_group()


def replayed(folder):
    sgd, _ = cycling(model := weights())
    return replay_loop(folder, model, sgd, method=methods.AsyncSGD(), workers=2)


def test_recorded_server_follows_the_schedule_of_each_sender_and_replays(tmp_path):
    assert_fine(run_ranks(record, 2, tmp_path))
    final = torch.load(tmp_path / "job" / "final.pt")
    assert replayed(tmp_path / "job").equal(final)

    # One optimizer that runs through the schedule twice, including its momentum.
    sgd, _ = cycling(model := weights())
    for rank in range(2):
        schedule, scheduler = cycling(weights())
        for _ in range(12):
            for key in ("lr", "momentum"):
                sgd.param_groups[0][key] = schedule.param_groups[0][key]
            model.weight.grad = torch.eye(2)[rank][None]
            sgd.step()
            schedule.step()
            scheduler.step()
    torch.testing.assert_close(final, flat(model))


def record_twice(out):
    dist.init_process_group("gloo")
    for steps in (3, 1):
        model = weights()
        sgd, scheduler = cycling(model)
        with distribute(model, sgd, method=methods.AsyncSGD(), record=out / "job") as optimizer:
            train(model, optimizer, scheduler, steps)
        if dist.get_rank() == 0:
            torch.save(flat(model), out / "job" / f"after-{steps}.pt")
    destroy_group()


def test_an_earlier_record_is_kept_and_replays(tmp_path):
    assert_fine(run_ranks(record_twice, 2, tmp_path))
    job = tmp_path / "job"
    assert [*job.glob("earlier/*")] == [job / "earlier" / "1"]
    assert replayed(job / "earlier" / "1").equal(torch.load(job / "after-3.pt"))
    assert replayed(job).equal(torch.load(job / "after-1.pt"))


def test_recording_from_release_0_3_0_still_replays(tmp_path):
    released = unpack("0.3.0", tmp_path) / "async-recording"
    torch.testing.assert_close(replayed(released), torch.load(released / "final.pt"))


def decay(out):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    for method, expected in (
        (methods.AsyncSGD(), [-10.5, -21.0]),
        (methods.SparseAsyncSGD(), [-10.5, -21.0]),
        (methods.Downpour(fetch="wait"), [-10.5, -21.0]),
        # Steps 2, 4, ... complete a pair of gradients: 0.95 + 0.85 + ... + 0.05.
        (methods.AccumulatedAsyncSGD(global_accumulation=2), [-5.0, -10.0]),
    ):
        sgd = torch.optim.SGD((model := weights()).parameters(), 1.0 + rank)
        scheduler = LambdaLR(sgd, lambda step: 1 - step / 20)
        with distribute(model, sgd, method=method, timeout=60) as optimizer:
            for turn in range(2):
                train(model, optimizer, scheduler, 20 * (rank == turn))
                dist.barrier()
        assert flat(model).tolist() == pytest.approx(expected), method
    destroy_group()


def test_server_applies_late_gradients_with_the_learning_rate_of_their_sender(tmp_path):
    assert_fine(run_ranks(decay, 2, tmp_path))
