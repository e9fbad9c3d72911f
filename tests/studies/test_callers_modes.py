"""The caller's inference mode does not reach a study's runs and measures."""

import pytest
import torch

from offbeat.studies import load_study, run_study

STUDY = """
question: Q
seeds: 1
settings: {method: SGD, workers: 1, budget.samples: 64, problem.hidden: 2}
parts:
  main:
    measures: {eigenvalue: curvature(32).top_eigenvalue}
"""


@pytest.mark.slow
def test_a_study_gives_the_same_results_in_inference_mode(tmp_path):
    path = tmp_path / "study.yaml"
    path.write_text(STUDY)

    def measured(folder):
        study = load_study(path, overrides={"problem": "Digits"})
        [row] = run_study(study, tmp_path / folder).rows()
        return row["loss"], row["eigenvalue"]

    with torch.inference_mode():
        inside = measured("inside")
    assert inside == measured("outside")
