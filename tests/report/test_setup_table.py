"""An exported document states its set-up."""

from functools import partial

import torch
from torch import nn

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import LocalSGD
from offbeat.problems import LeastSquares, Supervised
from offbeat.report.setup_table import setup_of_runs, setup_of_sweep
from offbeat.results.reading.rankings import rankings
from offbeat.results.reading.sweep_files import load_sweep
from offbeat.schedule import Cosine

SETTINGS = {
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=32),
    "optimizer": partial(torch.optim.SGD, lr=0.01, momentum=0.5),
    "schedule": Cosine(warmup_epochs=0.01),
}
PROBLEM = LeastSquares(dimension=2, batch_size=4)


def test_the_table_has_the_arguments_that_are_not_defaults(tmp_path):
    run = offbeat.simulate(LocalSGD(local_steps=2), PROBLEM, directory=tmp_path, **SETTINGS)
    for source in (run, tmp_path):
        assert dict(setup_of_runs(rankings(source))["setup"].rows) == {
            "Method": "LocalSGD(local_steps=2)",
            "Problem": "LeastSquares(dimension=2, batch_size=4)",
            "Partition": "IID",
            "Optimizer": "SGD(lr=0.01, momentum=0.5)",
            "Schedule": "Cosine(warmup_epochs=0.01)",
        }


def test_a_sweep_omits_what_it_swept_and_needs_no_runs(tmp_path):
    over = {"optimizer.lr": [0.02, 0.03], "method.local_steps": [2]}
    rows = offbeat.run_sweep(LocalSGD(), PROBLEM, over, tmp_path, light=True, **SETTINGS)
    for sweep in (rows, load_sweep(tmp_path)):
        values = [value for _, value in setup_of_sweep(sweep)["setup"].rows]
        assert (len(values), values[0], values[3]) == (5, "LocalSGD", "SGD(momentum=0.5)")


def pretrained(name, token, **options):
    return nn.Linear(4, 4)


def test_a_document_includes_the_table_without_credentials(tmp_path):
    secret = "hf_MadeUpForThisTest"
    data = torch.utils.data.TensorDataset(torch.eye(4).repeat(8, 1), torch.arange(32) % 4)
    options = {"api_key": secret, "mirror": f"https://me:{secret}@host"}
    problem = Supervised(
        model_factory=partial(pretrained, "lab/private", secret, **options),
        train=data,
        test=data,
        loss_function=nn.functional.cross_entropy,
        batch_size=4,
    )
    rows = offbeat.run_sweep(LocalSGD(local_steps=2), problem, {"delay": [0]}, **SETTINGS)
    for source in (rows, rows.runs[0]):
        offbeat.export_results(source, "document", tmp_path, metrics=["loss"])
        assert r"\input{setup}" in (tmp_path / "main.tex").read_text("utf-8")
        table = (tmp_path / "setup.tex").read_text("utf-8")
        assert "lab/private" in table
        assert "MadeUp" not in table
