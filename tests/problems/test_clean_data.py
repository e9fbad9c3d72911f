"""Clean held-out images, CRLF in text and balanced shards, in new work and in that of 0.21."""

import random
from contextlib import contextmanager
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import Subset

import offbeat
from offbeat.experiments.saved import experiment_for_model
from offbeat.methods import AllReduceSGD
from offbeat.migrations import configs
from offbeat.problems import CharacterText, Dirichlet, Supervised, partition, supervised, text
from offbeat.report.analysis.given_problem import with_problem
from offbeat.simulator.building import build_experiment
from offbeat.studies.runners.training import GivenProblem, SimulationRunner

pytestmark = pytest.mark.slow
SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=32)}
BALANCED = Dirichlet(balanced=True)
LINES = [f"line {k} of {k * k}" for k in range(200)]


def images(*steps, kind="CIFAR10"):
    from torchvision import datasets, transforms

    from tests.support.stock_images import stock_dataset

    transform = transforms.Compose([transforms.ToTensor(), *steps])
    return stock_dataset(transform, getattr(datasets, kind), count=80)


def noise(image):
    return image + torch.rand(())


def rare_noise(image):
    return image + (random.random() < 1e-6)


class OwnNoise:
    def __init__(self):
        self.generator = random.Random(0)

    def __call__(self, image):
        return image + self.generator.random()


def model():
    return nn.Sequential(nn.Flatten(), nn.Linear(192, 3))


def problem_of(train=None, test=None, **options):
    return Supervised(
        model_factory=model,
        train=train or images(noise),
        test=test or images(),
        loss_function=nn.functional.cross_entropy,
        batch_size=4,
        **options,
    )


def experiment_of(problem, **settings):
    settings = SETTINGS | {"track": ["validation"]} | settings
    return build_experiment("test", method=AllReduceSGD(), problem=problem, **settings)


def is_clean(split):
    inputs, _ = split.batch(torch.arange(len(split)))
    plain = torch.stack([image for image, _ in images()])
    return bool((inputs[:, None] == plain).flatten(2).all(2).any(1).all())


@contextmanager
def release_0_21():
    """Split, read and save as that release did."""
    source = CharacterText._source.fget
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(supervised, "with_test_transform", lambda *_: None)
        patch.setattr(partition, "balanced_parts", partition.parts_in_turn)
        patch.setattr(text, "_has_crlf", lambda *_: False)
        patch.setattr(CharacterText, "_source", property(lambda self: (*source(self)[:-1], True)))
        patch.setitem(vars(configs.CONFIG), "version", 3)
        yield


@pytest.mark.parametrize("preload", [False, True])
def test_held_out_images_get_the_test_transform_and_the_dataset_keeps_its_own(preload):
    train = Subset(Subset(images(noise), range(70)), range(60))
    experiment = experiment_of(problem_of(train, Subset(images(), range(9)), preload=preload))
    data = experiment.problem.data()
    assert experiment.data_version == 6
    assert is_clean(data.validation)
    assert not is_clean(data.train)
    assert "augmented" not in str(offbeat.simulate(experiment).notes)


@pytest.mark.parametrize("test_is_wrapped", [False, True])
@pytest.mark.parametrize("noise_is_inside", [False, True])
def test_held_out_images_of_a_wrapper_get_the_test_transform(noise_is_inside, test_is_wrapped):
    from torchvision.transforms import Compose, ToTensor

    from tests.support.stock_images import Partition, WithTransform, stock_dataset

    raw = Subset(stock_dataset(None, count=80), range(70))
    train = WithTransform(raw, Compose([ToTensor(), noise]))
    if noise_is_inside:
        train = WithTransform(images(noise), torch.sqrt)
    test = WithTransform(raw, ToTensor()) if test_is_wrapped else images()
    problem = problem_of(Partition(train, range(60, 0, -1)), test)
    experiment = experiment_of(problem)
    data = experiment.problem.data()
    assert experiment.data_version == 6
    assert is_clean(data.validation)
    assert not is_clean(data.train)
    assert data.validation.to("cpu").obstacle_to_batching() is None
    earlier = experiment_of(problem, data_version=5).problem.data().validation
    assert not is_clean(earlier)
    assert earlier.labels().equal(data.validation.labels())


def test_a_transform_is_random_if_it_draws_or_varies_and_its_generator_does_not_advance():
    own = OwnNoise()
    state = torch.get_rng_state(), random.getstate(), own.generator.getstate()
    for step in (rare_noise, own):
        assert experiment_of(problem_of(images(step))).data_version == 6
    assert torch.get_rng_state().equal(state[0])
    assert (random.getstate(), own.generator.getstate()) == state[1:]


def test_runs_whose_data_stays_the_same_keep_their_version():
    from tests.support.stock_images import OneByOne

    for train, test in [
        (images(torch.sqrt), images()),
        (images(noise), images(noise)),
        (images(noise), images(kind="CIFAR100")),
        (OneByOne(images(noise)), OneByOne(images())),
    ]:
        assert experiment_of(problem_of(train, test)).data_version == 5
    assert experiment_of(problem_of(), track=()).data_version == 4


def test_only_a_version_that_was_asked_for_reaches_derived_experiments():
    for base in (experiment_of(problem_of(images())), experiment_of(problem_of(), track=())):
        derived = replace(base, problem=problem_of(), evaluate_on="validation")
        assert derived.data_version == 6
    base = experiment_of(problem_of(), track=(), data_version=5)
    trial = replace(base, problem=replace(base.problem, batch_size=2), evaluate_on="validation")
    assert trial.data_version == 5
    assert not is_clean(trial.problem.data().validation)


@pytest.mark.parametrize("version", [5, 6])
def test_a_given_problem_gets_the_images_that_the_run_tracked(version):
    run = offbeat.simulate(experiment_of(problem_of(), data_version=version))
    rebuilt = experiment_for_model(with_problem(run, problem_of()))
    assert is_clean(rebuilt.problem.data().validation) == (version == 6)


@pytest.mark.parametrize("saved", [{}, {"data_version": 5}])
def test_a_study_keeps_the_data_of_its_directory(saved):
    settings = {"method": "SGD", "workers": 1, "problem": GivenProblem(problem_of())} | saved
    settings |= {"partition": "Dirichlet", "partition.balanced": True}
    trial = SimulationRunner().build(settings | {"evaluate_on": "validation"})
    assert is_clean(trial.problem.data().validation) == (not saved)
    assert trial.partition.in_turn == bool(saved)
    assert SimulationRunner().build(settings).epoch_size == 80


def text_problem(path, newline, encoding=None):
    path.write_bytes(newline.join(LINES).encode(encoding or "utf-8"))
    return CharacterText(text=str(path), length=8, width=8, batch_size=4, encoding=encoding)


@pytest.mark.parametrize("encoding", [None, "utf-16"])
def test_crlf_is_read_as_lf_and_only_such_text_has_the_new_version(encoding, tmp_path):
    unix = experiment_of(text_problem(tmp_path / "unix", "\n", encoding))
    windows = experiment_of(text_problem(tmp_path / "windows", "\r\n", encoding))
    assert (unix.data_version, windows.data_version) == (None, 6)
    assert offbeat.simulate(unix).vector.equal(offbeat.simulate(windows).vector)


def changed_settings(kind, tmp_path):
    """Return a function that makes new objects for a call whose data differs from 0.21's."""
    crlf = text_problem(tmp_path / "text", "\r\n")
    return {
        "images": lambda: SETTINGS | {"problem": problem_of()},
        "text": lambda: SETTINGS | {"problem": crlf},
        "shards": lambda: SETTINGS | {"problem": problem_of(images()), "partition": BALANCED},
    }[kind]


@pytest.mark.parametrize("kind", ["images", "text", "shards"])
def test_an_earlier_run_continues_with_its_data(kind, tmp_path):
    settings = changed_settings(kind, tmp_path)

    def train(samples, folder):
        saving = {"directory": tmp_path / folder, "checkpoint": 60, "resume": True}
        given = settings() | saving | {"budget": offbeat.Budget(samples=samples)}
        run = offbeat.simulate(AllReduceSGD(), track=["validation"], evaluate_every=16, **given)
        return run.metrics[-1]["validation_loss"]

    with release_0_21():
        train(32, "old")
        earlier = train(64, "whole")
    assert train(64, "old") == earlier
    assert train(64, "old") == earlier  # It is now saved in this release's form.
    assert train(64, "new") != earlier
