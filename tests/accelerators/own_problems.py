"""Users' own models and data on the stand-in device. `test_stand_in.py` runs these tests."""

import threading
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Subset, TensorDataset

import offbeat
from offbeat import methods
from offbeat.analysis import Settings, analyze
from offbeat.cli import main
from offbeat.cli.commands import doctor
from offbeat.compare.tuning.tasks import FinalRun
from offbeat.experiments.identity import data_checksums
from offbeat.experiments.parsing.config_file import read_settings
from offbeat.grid.tasks import Outcome
from offbeat.problems import DataError, DatasetSplit, Split, Supervised, crop_and_flip, datasets
from offbeat.simulator import backend_plan, default_device, lane_cache
from offbeat.simulator.backend_plan import choose_backend
from offbeat.simulator.footprint import model_bytes
from offbeat.tensors.flat_optimizer import ParameterOptimizer
from offbeat.tensors.parameters import Layout
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.vmap import VmapEvaluator
from offbeat.util.notices import say_once
from tests.accelerators import stand_in
from tests.accelerators.stand_in import DEVICE

X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
PAIRS = TensorDataset(X, Y)
IMAGES = Split(X.view(-1, 2, 2, 2), Y)
TRACE = Settings(device=DEVICE, measures=("trace",), probes=2, samples=16)


def normalized():
    return nn.Sequential(nn.Linear(8, 3), nn.BatchNorm1d(3))


def simulate(model=normalized, data=PAIRS, method=methods.AllReduceSGD, **settings):
    problem = Supervised(
        model_factory=model, train=data, test=data, loss_function=F.cross_entropy, batch_size=8
    )
    defaults = {"device": DEVICE, "evaluator": "serial", "budget": offbeat.Budget(samples=64)}
    cluster = offbeat.Cluster(workers=2)
    return offbeat.simulate(
        method(), problem, cluster=cluster, evaluate_every=64, **defaults | settings
    )


@pytest.mark.parametrize(("place", "device"), [("cpu", DEVICE), (DEVICE, DEVICE), (DEVICE, "cpu")])
def test_a_tensor_dataset_gives_the_same_run_wherever_it_is(place, device, tmp_path):
    rows = torch.arange(60, 10, -1)
    data = Subset(TensorDataset(X.to(place), Y.to(place)), rows.to(place))
    run = simulate(data=data, device=device, evaluator="auto", directory=tmp_path)
    expected = simulate(data=Subset(PAIRS, rows), device="cpu")
    torch.testing.assert_close(run.state_dict, expected.state_dict, check_device=False)
    assert run.metrics[-1].loss == pytest.approx(expected.metrics[-1].loss, rel=1e-5)
    with pytest.raises(DataError, match="IndexError"):
        DatasetSplit(Subset(data.dataset, [0, 64])).to(device).batch(torch.arange(2))


@pytest.mark.parametrize("data", [PAIRS, Split(X, Y)])
def test_data_on_the_device_counts_toward_freeing_a_finished_run(data):
    experiment = simulate(data=data).experiment
    setups = [ExperimentSetup(replace(experiment, device=device)) for device in (DEVICE, "cpu")]
    # The test data, and the same samples as training and validation data.
    assert model_bytes(setups[0], 1) - model_bytes(setups[1], 1) == 2 * (X.nbytes + Y.nbytes)


def test_a_sweep_uses_one_job_for_data_that_cannot_be_shared(capsys):
    run = simulate(data=TensorDataset(X.to(DEVICE), Y.to(DEVICE)))
    rows = offbeat.run_sweep(run.experiment, over={"seed": [0, 1]}, jobs=2)
    assert rows[0].loss == pytest.approx(run.metrics[-1].loss)
    assert capsys.readouterr().err.count("using one job, because tensors on") == 1


@pytest.mark.parametrize(("limit", "uploads"), [(X.nbytes + Y.nbytes, 1), (X.nbytes, 2)])
def test_a_batch_uploads_only_indices_unless_the_dataset_is_large(limit, uploads, monkeypatch):
    monkeypatch.setattr(datasets, "MAX_DEVICE_BYTES", limit)
    split = DatasetSplit(PAIRS).to(DEVICE).take(torch.arange(10, 20))
    stand_in.uploads.value = 0
    inputs, _ = split.batch(torch.arange(4))
    assert stand_in.uploads.value == uploads
    assert torch.equal(inputs.cpu(), X[10:14])
    assert torch.equal(split.to("cpu").batch(torch.arange(4))[0], X[10:14])


def zeroes_first_class(outputs, targets):
    return F.cross_entropy(outputs, targets.masked_fill_(targets == 0, -100))


def tokens():
    return nn.Sequential(nn.Linear(8, 6), nn.Unflatten(1, (3, 2)))


MANY_X, MANY_Y = X.repeat(64, 1), Y.repeat(64)
EVALUATED = {
    "batch norm": (normalized, MANY_Y, F.cross_entropy),
    "ignored": (normalized, MANY_Y.where(torch.arange(4096) < 3000, -100), F.cross_entropy),
    "ignore_index": (normalized, MANY_Y, nn.CrossEntropyLoss(ignore_index=1)),
    "class weights": (normalized, MANY_Y, nn.CrossEntropyLoss(torch.tensor([0.3, 1.7, 0.9]))),
    "modified targets": (normalized, MANY_Y, zeroes_first_class),
    "tokens": (tokens, torch.stack([MANY_Y, MANY_Y.flip(0)], 1), F.cross_entropy),
    "probabilities": (normalized, MANY_X[:, :3].softmax(1), F.cross_entropy),
    "regression": (normalized, MANY_X[:, :3], F.mse_loss),
}


@pytest.mark.parametrize("name", EVALUATED)
def test_an_evaluation_waits_once_for_all_batches_and_equals_that_on_the_cpu(name):
    model, targets, loss = EVALUATED[name]
    experiment, results, waits = simulate().experiment, [], []
    for device, count in ((DEVICE, 2048), (DEVICE, 4096), ("cpu", 4096)):
        data = Split(MANY_X[:count], targets[:count].clone())
        problem = Supervised(
            model_factory=model, train=data, test=data, loss_function=loss, batch_size=8
        )
        setup = ExperimentSetup(replace(experiment, problem=problem, device=device))
        evaluation, stand_in.synchronizations.value = setup.evaluation, 0
        results.append(evaluation.held_out(setup.initial))
        waits.append(stand_in.synchronizations.value)
    assert waits[0] == waits[1] <= 14  # The check of larger batches takes most of them.
    assert results[1] == pytest.approx(results[2], rel=1e-5)


def test_the_runs_of_a_sweep_share_checksums_that_another_thread_computes(monkeypatch):
    threads, compute = [], data_checksums._tensor_checksums

    def recorded(problem):
        threads.append(threading.current_thread())
        return compute(problem)

    expected = simulate(device="cpu")
    monkeypatch.setattr(data_checksums, "_tensor_checksums", recorded)
    problem, over = expected.experiment.problem, {"seed": [0, 1]}
    offbeat.run_sweep(methods.AllReduceSGD(), problem, over, device=DEVICE, **SHORT)
    assert len(threads) == 1
    assert simulate().inputs["all_data"] == expected.inputs["all_data"]
    assert threading.main_thread() not in threads


def test_another_default_device_is_refused_by_name():
    run = simulate()
    for call in simulate, partial(analyze, run), partial(ExperimentSetup, run.experiment):
        with torch.device(DEVICE), pytest.raises(ValueError, match="set_default_device"):
            call()


@pytest.mark.parametrize(("batch_size", "backend"), [(2, "vmap"), (16, "serial")])
def test_auto_batches_only_gradients_that_fit_a_fixed_limit(batch_size, backend, monkeypatch):
    monkeypatch.setattr(backend_plan, "MAX_BATCHED_BYTES", 4000)
    monkeypatch.delattr(torch.standin, "CUDAGraph")
    experiment = simulate(partial(nn.Linear, 8, 3)).experiment
    problem = replace(experiment.problem, train=Subset(PAIRS, [0] * 99), batch_size=batch_size)
    changes = {"problem": problem, "cluster": offbeat.Cluster(workers=4), "evaluator": "auto"}
    assert choose_backend(ExperimentSetup(replace(experiment, **changes))).name == backend


def test_running_out_of_memory_in_a_backend_names_it(monkeypatch):
    def exhaust(*_):
        raise RuntimeError("MPS backend out of memory")

    monkeypatch.setattr(VmapEvaluator, "answer", exhaust)
    assert "--evaluator serial, because the vmap backend" in simulate(evaluator="vmap").error


def test_a_model_that_leaves_its_device_gets_a_note():
    for device in "cpu", DEVICE:
        run = simulate(on_device, device=device)
        assert any(f"set device to {DEVICE}" in note for note in run.notes) == (device == "cpu")


def on_device():
    return normalized().to(DEVICE)


def problem_on_device():
    return simulate(on_device).experiment.problem


SHORT = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
DOORS = {
    "simulate": lambda problem, **k: offbeat.simulate(methods.SGD(), problem, resume=True, **k),
    "sweep": lambda problem, **k: offbeat.run_sweep(methods.SGD(), problem, {"seed": [0]}, **k),
    "compare": partial(offbeat.compare_methods, [methods.SGD()], tune="none", seeds=[0]),
}


def saved_devices(directory):
    return {read_settings(path)["device"] for path in directory.rglob("experiment.yaml")}


@pytest.mark.parametrize("door", DOORS)
@pytest.mark.parametrize(
    ("model", "first", "expected"),
    [
        (on_device, None, DEVICE),
        (normalized, None, "cpu"),
        (on_device, "cpu", "cpu"),
        (normalized, DEVICE, DEVICE),
    ],
)
def test_an_omitted_device_is_that_of_saved_work_or_the_model(
    door, model, first, expected, tmp_path
):
    problem = simulate(model).experiment.problem
    DOORS[door](problem, directory=tmp_path, device=first, **SHORT)
    DOORS[door](problem, directory=tmp_path, **SHORT)
    assert saved_devices(tmp_path) == {expected}


def test_a_checkpoint_keeps_its_device_and_a_live_simulation_follows_the_model(tmp_path):
    train = partial(DOORS["simulate"], problem_on_device(), directory=tmp_path, checkpoint=1e-6)
    train(device="cpu", **SHORT)
    assert train(**SHORT | {"budget": offbeat.Budget(samples=128)}).vector.is_cpu
    assert not offbeat.LiveSimulation(methods.SGD(), problem_on_device(), **SHORT).parameters.is_cpu


@pytest.mark.parametrize(
    "command",
    ["simulate --method SGD", "sweep --method SGD --over seed=0", "compare SGD --tune none"],
)
def test_commands_follow_the_model(command, tmp_path):
    options = f"--problem {__name__}.problem_on_device --cluster.workers 2 --budget.samples 64"
    jobs = [] if "simulate" in command else ["--jobs", "1"]
    assert main([*command.split(), *options.split(), *jobs, "--out", str(tmp_path / "out")]) == 0
    assert saved_devices(tmp_path) == {DEVICE}


@pytest.mark.parametrize("door", DOORS)
@pytest.mark.parametrize(
    ("device", "seconds", "hints"), [(None, 0, 1), ("cpu", 0, 0), (None, 1e9, 0)]
)
def test_a_long_run_on_the_cpu_says_once_how_to_use_the_gpu(
    door, device, seconds, hints, monkeypatch, capsys, tmp_path
):
    monkeypatch.setattr(default_device, "MIN_MEASURED_SECONDS", 0)
    monkeypatch.setattr(default_device, "LONG_SECONDS", seconds)
    say_once.cache_clear()
    problem = simulate().experiment.problem
    for name in "ab":
        DOORS[door](problem, device=device, directory=tmp_path / name, **SHORT)
    assert capsys.readouterr().err.count(f'to use your GPU, pass device="{DEVICE}"') == hints


def waits_per_gradient(method, evaluator, model=None, **fields):
    def dropout():
        return nn.Sequential(nn.Flatten(), nn.Dropout(0.1), nn.Linear(8, 3))

    problem = replace(simulate(model or dropout).experiment.problem, **fields)
    counts = []
    for gradients in 16, 16, 32:
        stand_in.synchronizations.value = 0
        budget = offbeat.Budget(samples=8 * gradients)
        settings = SHORT | {"budget": budget, "evaluator": evaluator, "device": DEVICE}
        offbeat.simulate(method, problem, evaluate_every=10**6, **settings)
        counts.append(stand_in.synchronizations.value)
    return (counts[2] - counts[1]) / 16


@pytest.mark.parametrize("evaluator", ["serial", "graph"])
@pytest.mark.parametrize(
    ("method", "fields"),
    [
        (methods.AsyncSGD(), {}),
        (methods.LocalSGD(local_steps=2), {"train": list(zip(X, Y, strict=True))}),
        (methods.DPSGD(), {"train": IMAGES, "test": IMAGES, "augment": crop_and_flip}),
    ],
)
def test_the_host_waits_once_per_gradient(method, fields, evaluator, monkeypatch):
    monkeypatch.setattr(lane_cache, "MAX_LANES", 1)
    assert waits_per_gradient(method, evaluator, **fields) == 1


def test_missing_gradients_cost_one_more_wait_per_step():
    assert waits_per_gradient(methods.AsyncSGD(), "serial", with_unused) == 2


def test_a_large_model_is_stepped_as_one_tensor():
    layout = Layout(("a", "b"), ((1 << 19,), (3,)))
    factory = torch.optim.Adam
    vector = torch.zeros(layout.size)
    assert ParameterOptimizer(vector.to(DEVICE), layout, factory).joined
    assert not ParameterOptimizer(vector, layout, factory).joined


class SometimesUnused(nn.Linear):
    """Only a rare minibatch does without the bias, and not the first ones."""

    def forward(self, inputs):
        is_rare = (inputs[:, 0] == X[40, 0].item()).any()
        return F.linear(inputs, self.weight, None if is_rare else self.bias)


@pytest.mark.parametrize("evaluator", ["serial", "pool"])
def test_a_parameter_that_is_unused_only_later_is_skipped_also_after_resuming(evaluator, tmp_path):
    optimizer = partial(torch.optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.5)
    train = partial(simulate, partial(SometimesUnused, 8, 3), method=methods.AsyncSGD)
    train = partial(train, optimizer=optimizer, evaluator=evaluator)
    saving = {"directory": tmp_path, "checkpoint": 1e-6, "resume": True}
    train(budget=offbeat.Budget(samples=160), **saving)
    run = train(budget=offbeat.Budget(samples=320), **saving)
    expected = train(budget=offbeat.Budget(samples=320), device="cpu")
    torch.testing.assert_close(run.vector.cpu(), expected.vector)


def test_a_comparison_can_send_its_final_run_to_another_process():
    run = simulate()
    task = FinalRun(name="run", folder=None, experiment=run.experiment, goal=None)
    assert all(tensor.is_cpu for tensor in task.finish(Outcome(run=run), None).state_dict.values())


def with_unused():
    model = nn.Linear(8, 3)
    model.unused = nn.Parameter(torch.ones(2))
    return model


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"evaluator": "vmap"},
        {"full_batch": True},
        {"method": methods.GradientTracking},
        {"method": methods.SparseAsyncSGD},
    ],
)
def test_unused_parameters_do_not_decay_if_filling_drops_the_sign(settings, monkeypatch):
    monkeypatch.setattr(stand_in.fill_drops_sign, "value", 1)
    assert not torch.full((2,), -0.0, device=DEVICE).signbit().any()
    optimizer = partial(torch.optim.SGD, lr=0.1, weight_decay=0.5)
    run = simulate(with_unused, optimizer=optimizer, **settings)
    assert run.parameters["unused"].tolist() == [1, 1]


def test_analysis_seeds_and_restores_the_generator_of_the_device():
    seeds = []

    def recording():
        model = nn.Linear(8, 3)
        model.register_forward_hook(lambda *_: seeds.append(stand_in.generator.initial_seed()))
        return model

    run = simulate(recording)
    stand_in.generator.manual_seed(123)
    analyze(run, TRACE)
    assert 123 not in seeds
    assert stand_in.generator.initial_seed() == 123


class Pooling(nn.Linear):
    def __init__(self, pool):
        super().__init__(8, 12)
        self.pool = pool

    def forward(self, inputs):
        return self.pool(super().forward(inputs).view(-1, 3, 2, 2), 2).flatten(1)


@pytest.mark.parametrize(("pool", "falls_back"), [(F.max_pool2d, False), (torch.max_pool2d, True)])
def test_analysis_works_without_a_second_derivative_on_the_device(pool, falls_back):
    run = simulate(partial(Pooling, pool))
    found, expected = analyze(run, TRACE), analyze(run, replace(TRACE, device="cpu"))
    assert found.trace.value == pytest.approx(expected.trace.value, rel=1e-4)
    assert [note[:25] for note in found.notes] == ["computed trace on the CPU"] * falls_back


class WrongOnDevice(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs[:, -1] if inputs.is_cpu else inputs[:, 0])


def test_doctor_first_compares_typical_models_with_the_cpu(monkeypatch, capsys):
    monkeypatch.setattr(doctor, "METHODS", {})
    monkeypatch.setattr(doctor, "PRIVATE_NAMES", {})
    monkeypatch.setattr(doctor, "check_own_model", partial(doctor.check_own_model, gradients=4))
    monkeypatch.setitem(doctor.OWN_MODELS, "wrong", partial(WrongOnDevice, 8, 4))
    assert main(["doctor", "--device", DEVICE, "--ranks", "0"]) == 1
    output = " ".join(capsys.readouterr().out.split()).partition("private names")[0]
    assert "residual network ok, 4 gradients in" in output
    assert "s in a plain loop LSTM ok" in output
    assert "s in a plain loop wrong FAILED, the update on standin differs" in output
