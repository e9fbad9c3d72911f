"""Data is named by its checksum, which counts as a setting."""

from dataclasses import dataclass

import pytest
from torch.utils.data import TensorDataset

import offbeat
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised
from tests.support.lines import SMALL, line, regression


@pytest.mark.parametrize("kind", [Split, TensorDataset])
def test_swept_splits_never_take_each_others_runs(tmp_path, kind):
    def losses(*slopes, test=1):
        over = {"problem.train": [line(slope, kind, rows=1200) for slope in slopes]}
        rows = offbeat.run_sweep(SGD(), regression(test=line(test, kind)), over, tmp_path, **SMALL)
        return [row.loss for row in rows]

    low, high = losses(1, 30)
    with pytest.raises(ValueError, match="data of its problem changed"):
        losses(1, 30, 15, test=2)
    (middle,) = losses(15)
    assert low < middle < high
    assert losses(30, 15, 1) == [high, middle, low]
    assert len(list(tmp_path.glob("cells/*"))) == 3
    with pytest.raises(ValueError, match=rf"lists {kind.__name__}-\w{{8}} twice"):
        losses(1, 1)


@dataclass(frozen=True, kw_only=True)
class Scaled(Supervised):
    slope: int = 1

    def __post_init__(self):
        object.__setattr__(self, "train", Split(self.train.inputs, self.slope * self.train.targets))
        super().__post_init__()


@pytest.mark.parametrize(("name", "values"), [("slope", [2, 3]), ("validation", [0.1, 0.5])])
def test_a_swept_setting_may_change_the_data(tmp_path, name, values):
    problem = regression(Scaled if name == "slope" else Supervised)
    (first,), (second,) = (
        offbeat.run_sweep(SGD(), problem, {f"problem.{name}": [value]}, tmp_path, **SMALL)
        for value in values
    )
    assert abs(first.loss - second.loss) > 0
