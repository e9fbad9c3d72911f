"""The data and code that the processes of a pool receive."""

import logging
import pickle
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from offbeat import Budget, Cluster, simulate
from offbeat.compare.tuning.tasks import FinalRun
from offbeat.experiments.identity.imported_code import code_of
from offbeat.grid.tasks import Outcome
from offbeat.methods import SGD
from offbeat.problems import LeastSquares
from offbeat.sweep import sweep
from offbeat.system.pickling import Call
from offbeat.system.shared_arrays import SharedArrays
from offbeat.util.userfile import import_path
from tests.support.projects import MODEL
from tests.support.projects import project as project

pytestmark = pytest.mark.usefixtures("project")
SMALL = {"cluster": Cluster(workers=1), "budget": Budget(samples=32)}


def contents(values):
    return values, [value.tolist() for value in values]


def test_arrays_and_many_tensors_are_stored_once_and_not_sent_back():
    array, tensor = np.arange(40_000.0).reshape(200, 200), torch.arange(20_000.0).view(50, 400)
    np.save("data.npy", array)
    mapped = np.load("data.npy", mmap_mode="r")
    values = [array, array.T[::-2, 3:], mapped[7:], np.asarray(mapped)[:, 1], *tensor, tensor.T]
    values += [np.array(["ab"]), np.array(2), np.empty(0), torch.empty(0)]
    values += [torch.tensor(True), torch.ones(3, dtype=torch.bfloat16)]
    arrays = SharedArrays("shared")
    for call in (Call(contents, values, arrays), Call(contents, values, arrays)):
        request = pickle.dumps(call)
        assert len(request) < 10_000
        returned, lists = call.result(pickle.loads(request)())
        assert lists == contents(values)[1]
        assert list(map(id, returned)) == list(map(id, values))
    assert Path("shared").stat().st_size < array.nbytes + tensor.nbytes + 1000


def test_a_small_slice_is_stored_without_the_rest_of_its_array():
    array = np.arange(40_000.0).reshape(200, 200)
    values = [array[5:7], array[::-50, 3]]
    call = Call(contents, values, SharedArrays("shared"))
    assert call.result(pickle.loads(pickle.dumps(call))())[1] == contents(values)[1]
    assert Path("shared").stat().st_size == sum(value.nbytes for value in values)


def test_an_object_array_can_hold_a_class_that_workers_cannot_import():
    class Sample:
        label = 7

    call = Call(lambda array: array[0].label, np.array([Sample()]), SharedArrays("shared"))
    assert call.result(pickle.loads(pickle.dumps(call))()) == 7


def test_a_worker_that_writes_to_an_array_changes_only_its_own_copy():
    call = Call(lambda array: np.add(array, 1, out=array).sum(), np.zeros(3), SharedArrays("file"))
    assert [call.result(pickle.loads(pickle.dumps(call))()) for _ in range(2)] == [3, 3]


@pytest.mark.slow
def test_two_jobs_train_the_imported_code_after_its_file_is_edited(capsys):
    import_path("my_net.py:make")
    problem = sys.modules["my_net"].make()

    def losses():
        return [row.loss for row in sweep(SGD(), problem, {"seed": [0, 1]}, jobs=2, **SMALL)]

    before = losses()
    assert "one job" not in capsys.readouterr().err
    Path("my_net.py").write_text(MODEL.replace("tanh", "relu"))
    assert losses() == before
    assert capsys.readouterr().err.count("using one job, because my_net:Net differs") == 1


def test_the_logger_of_a_script_is_the_same_code_in_a_child_process():
    import_path("my_net.py:Net")
    net, found = sys.modules["my_net"].Net, set()
    for name in ("__main__", "__mp_main__", "other"):
        net.log = logging.getLogger(name)
        found.add(code_of([net]))
    assert len(found) == 2


def test_a_final_run_is_returned_on_the_cpu():
    class OnDevice(torch.Tensor):
        def cpu(self):
            return self.as_subclass(torch.Tensor)

    run = simulate(SGD(), LeastSquares(), **SMALL)
    run.vector = run.buffers["mean"] = run.vector.as_subclass(OnDevice)
    task = FinalRun(name="", folder=None, experiment=run.experiment, goal=None)
    tensors = task.finish(Outcome(run=run), None).state_dict.values()
    assert set(map(type, tensors)) == {torch.Tensor}
