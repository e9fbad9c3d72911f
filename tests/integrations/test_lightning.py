"""The Lightning strategy on two ranks. The cases share one job because the imports are slow."""

import os
import re
import sys
from pathlib import Path

import pytest

from offbeat.methods import AsyncSGD
from tests.integrations.scripts import run_script

pytestmark = pytest.mark.slow


def test_the_strategy_trains_saves_and_resumes_on_two_ranks(tmp_path):
    script = Path(__file__).with_name("lightning_cases.py")
    paths = os.pathsep.join([str(script.parents[2]), *sys.path])
    output = run_script([sys.executable, script, tmp_path], tmp_path, PYTHONPATH=paths)
    first, second = re.findall(r"2 ranks, epoch (\d), test accuracy ([\d.]+)%", output)
    assert (first[0], second[0]) == ("1", "2")
    assert float(second[1]) > max(75, float(first[1]))


def test_the_strategy_refuses_to_share_batches():
    from offbeat.integrations.lightning import OffbeatStrategy

    with pytest.raises(ValueError, match="Lightning cannot share batches"):
        OffbeatStrategy(AsyncSGD(), share_batches=True)
