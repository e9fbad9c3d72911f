"""Check which settings get a note, and that similar settings get none."""

from __future__ import annotations

import pytest
import torch

import offbeat
from offbeat import Budget, Cluster, methods
from offbeat.cluster import Access, Constant, preset
from offbeat.problems import IID, AllData, Digits, Dirichlet, Split, Supervised
from offbeat.schedule import Constant as ConstantRate
from offbeat.schedule import Cosine
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.setting_notes import setting_notes

EQUAL = Cluster(workers=2)
SLOW_LINK = Cluster(workers=2, access={0: Access(up="1Mbit/s")})
SLOW_WORKER = Cluster(workers=2, slow={0: 4})
SHORT = {"budget": Budget(samples=64), "evaluate_every": 64}
SGP = methods.StochasticGradientPush


def notes(method, cluster, *, simulated=True, **settings):
    settings |= {"cluster": cluster, "optimizer": torch.optim.SGD, "budget": Budget(epochs=1)}
    setup = ExperimentSetup(offbeat.Experiment(method=method, problem=Digits(), **settings))
    links = "unequal" if cluster is SLOW_LINK else "equal"
    return setting_notes(setup, [], None, links if simulated else "real")


@pytest.mark.parametrize(
    ("method", "cluster", "text", "is_also_real"),
    [
        (methods.ADPSGD(), SLOW_LINK, "blocking=False", False),
        (SGP(overlap=3), EQUAL, "raise send_every", True),
        (methods.SlowMo(inner=SGP(overlap=3)), EQUAL, "raise send_every", True),
        (methods.SlowMo(inner=methods.LocalSGD(local_steps=16)), EQUAL, "set period", True),
        (methods.SyncSGD(servers=4), EQUAL, "4 servers holds 85%", True),
        (methods.SyncSGD(servers=2), Cluster(workers=2, parameters=2410), "holds 85%", True),
        (methods.Hogwild(), SLOW_LINK, "one machine", False),
        (methods.Hogwild(), preset("two-data-centres"), "one machine", False),
        (methods.BackupSyncSGD(), SLOW_LINK, "use SyncSGD", False),
        (methods.RennalaSGD(), Cluster(computes={0: Constant(seconds=1)}), "MaleniaSGD", False),
        (methods.DecoupledDiLoCo(), SLOW_WORKER, "quorum=2", False),
    ],
)
def test_a_misleading_setting_has_one_note(method, cluster, text, is_also_real):
    [note] = notes(method, cluster, partition=Dirichlet())
    assert text in note
    assert bool(notes(method, cluster, partition=Dirichlet(), simulated=False)) == is_also_real


@pytest.mark.parametrize(
    ("method", "cluster"),
    [
        (methods.ADPSGD(), SLOW_WORKER),
        (methods.ADPSGD(blocking=False), SLOW_LINK),
        (SGP(overlap=8, send_every=4), SLOW_LINK),
        (SGP(overlap=8), Cluster(workers=1)),
        (methods.SyncSGD(servers=4), Cluster(workers=2, parameters="1M")),
        (methods.Hogwild(), SLOW_WORKER),
        (methods.BackupSyncSGD(backups=0), SLOW_WORKER),
        (methods.RennalaSGD(), Cluster(workers=2, slow={0: 4, 1: 4})),
        (methods.DecoupledDiLoCo(quorum=2), SLOW_WORKER),
    ],
)
def test_a_harmless_setting_has_none(method, cluster):
    assert not notes(method, cluster, partition=Dirichlet())


@pytest.mark.parametrize(("partition", "count"), [(IID(), 0), (AllData(), 0), (Dirichlet(), 1)])
def test_an_injected_straggler_matters_only_with_skewed_data(partition, count):
    settings = {"partition": partition, "inject": True, "simulated": False}
    assert len(notes(methods.BackupSyncSGD(), SLOW_WORKER, **settings)) == count


@pytest.mark.parametrize("servers", [1, 2])
def test_nothing_was_averaged_exactly_if_the_model_is_that_of_async_sgd(servers):
    plain = offbeat.simulate(methods.AsyncSGD(servers=servers), cluster=EQUAL, **SHORT)
    for start in (2, 3):
        method = methods.AveragedAsyncSGD(start=start, servers=servers)
        run = offbeat.simulate(method, cluster=EQUAL, **SHORT)
        has_note = "nothing was averaged" in " ".join(run.notes)
        assert has_note == torch.equal(run.vector, plain.vector) == (start == 3)


def test_local_steps_has_a_note_only_if_local_epochs_replaces_it():
    [note] = notes(methods.FedProx(local_steps=4, local_epochs=1), EQUAL)
    assert note.startswith("local_steps has no effect, since local_epochs is 1")
    for fields in (
        {"local_steps": 4},
        {"local_epochs": 1},
        {"local_steps": None, "local_epochs": 1},
    ):
        assert notes(methods.FedAvg(**fields), EQUAL) == []


def test_a_sweep_prints_a_note_once(capsys):
    over = {"optimizer.lr": [0.01, 0.1], "seed": [0, 1]}
    rows = offbeat.run_sweep(methods.ADPSGD(), Digits(), over, cluster=SLOW_LINK, **SHORT)
    assert all("blocking=False" in " ".join(row.notes) for row in rows)
    assert capsys.readouterr().err.count("blocking=False") == 1


def tiny_problem(samples, **settings):
    data = Split(torch.ones(samples, 2), torch.ones(samples, 1))
    return Supervised(
        model_factory=lambda: torch.nn.Linear(2, 1),
        train=data,
        test=data,
        loss_function=torch.nn.functional.mse_loss,
        batch_size=1,
        **settings,
    )


@pytest.mark.parametrize(
    ("method", "schedule", "advice"),
    [
        (methods.AllReduceSGD(), Cosine(warmup=3), "warmup_epochs="),
        (methods.AllReduceSGD(), Cosine(warmup=4), None),
        (methods.AllReduceSGD(), ConstantRate(warmup_epochs=0.05), None),
        (methods.AsyncSGD(), Cosine(warmup=3), None),
        (methods.RennalaSGD(gradients=8), Cosine(warmup=5), "warmup_epochs="),
    ],
)
def test_a_warmup_that_seems_to_be_in_epochs_has_a_note(method, schedule, advice):
    settings = {"cluster": Cluster(workers=4), "budget": Budget(samples=200), "evaluate_every": 200}
    run = offbeat.simulate(method, tiny_problem(20), schedule=schedule, **settings)
    found = [note for note in run.notes if note.startswith("schedule")]
    assert [advice in note for note in found] == [True] if advice else not found
