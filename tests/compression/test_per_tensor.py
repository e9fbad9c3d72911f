"""Top-k of each tensor."""

import random

import pytest
import torch

from offbeat.compression import TopK
from offbeat.experiments.serialization import to_config
from offbeat.methods import CompressedAllReduceSGD
from offbeat.problems import Digits
from offbeat.tensors.parameters import Layout
from offbeat.testing import simulated, small_experiment


@pytest.mark.parametrize(
    ("per_tensor", "kept"), [(False, [9, -8, 7, 0, 0, 0]), (True, [9, -8, 0, 0, 0, -2])]
)
def test_top_k_keeps_the_largest_entries_overall_or_per_tensor(per_tensor, kept):
    layout, top = Layout(("a", "b"), ((2, 2), (2,))), TopK(fraction=0.5, per_tensor=per_tensor)
    compressed = top.compress(torch.tensor([9.0, -8, 7, 6, 1, -2]), layout, random.Random(0))
    assert top.decompress(compressed, layout).tolist() == kept
    assert ("per_tensor" in to_config(top)["init_args"]) == per_tensor


def test_one_step_with_per_tensor_top_k_changes_the_given_fraction_of_each_tensor():
    method = CompressedAllReduceSGD(compressor=TopK(fraction=0.25, per_tensor=True))
    before, after = (
        simulated(small_experiment(method, workers=1, steps=1, lr=lr, problem=Digits())).state_dict
        for lr in (0.0, 1.0)
    )
    assert [int((after[name] != before[name]).sum()) for name in before] == [512, 8, 80, 3]
