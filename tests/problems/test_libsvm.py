import bz2
import gzip
import math
import tracemalloc
from dataclasses import replace

import numpy as np
import pytest
import torch

import offbeat
from offbeat.experiments.config_diff import differing_settings, settings
from offbeat.experiments.serialization import to_config
from offbeat.methods import SGD, AsyncSGD
from offbeat.models import SparseLinear
from offbeat.problems import LIBSVM, DataError
from offbeat.problems.fetch import obtain_files
from offbeat.problems.libsvm import DATASETS
from offbeat.problems.svmlight import RaggedSplit, pack, read_svmlight_files
from tests.support.experiments import NEVER
from tests.support.published import REAL_DATA, needs_data, one_line

LINES = "-1 1:1 3:0.5 4:-2\n+1 2:3\n\n-1 # nothing is known\n+1 1:1e-1 4:2 # a note\n"


def read_svmlight(path, features=None):
    return read_svmlight_files([path], features)[0]


def written(tmp_path, content, name="f"):
    path = tmp_path / name
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


@pytest.mark.parametrize(
    ("name", "packing"), [("f", bytes), ("f.gz", gzip.compress), ("f.bz2", bz2.compress)]
)
def test_packed_samples_are_padded_pairs_of_feature_index_and_value(tmp_path, name, packing):
    rows = read_svmlight(written(tmp_path, packing(LINES.encode()), name))
    assert rows.labels == (-1, 1)
    assert rows.features == 4
    split = pack(rows)
    assert split.targets.tolist() == [0, 1, 0, 1]
    expected = [
        [[0, 1], [2, 0.5], [3, -2]],
        [[1, 3], [1, 0], [1, 0]],
        [[0, 0], [0, 0], [0, 0]],
        [[0, 0.1], [3, 2], [3, 0]],
    ]
    torch.testing.assert_close(split.inputs, torch.tensor(expected))


def test_samples_without_any_feature_can_be_packed(tmp_path):
    split = pack(read_svmlight(written(tmp_path, "1\n2\n"), features=3))
    assert split.inputs.tolist() == [[[0, 0]], [[0, 0]]]


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("1 1:1\n-1 x\n", "line 2: 'x' is not an index:value pair"),
        ("1 1:1\n-1 1:x\n", "line 2: '1:x' is not an index:value pair"),
        ("1 1:1\n\n# note\n-1 1:1 1:2\n", "line 4: index 1 is repeated: indices must increase"),
        ("1 2:1 1:2\n-1 1:1\n", "line 1: index 1 comes after 2: indices must increase"),
        ("1 -1:1\n-1 1:1\n", "line 1: index -1 is negative"),
        ("1 1:1\n-1 6:1\n", "line 2: index 6 exceeds the 5 features"),
        ("1 1:1\n-1 1:nan\n", "line 2: '1:nan' has a non-finite value"),
        ("1 1:1\nyes 1:1\n", "line 2: 'yes' is not a label: a line must start with a number"),
        ("nan 1:1\n-1 1:1\n", "line 1: label nan is not finite"),
        ("1\n-1\n3.5\n", "line 3: label 3.5 is not an integer; regression is not supported"),
    ],
)
def test_invalid_samples_are_reported_with_their_line_number(tmp_path, content, text):
    path = written(tmp_path, content)
    with pytest.raises(DataError) as caught:
        read_svmlight(path, features=5)
    assert one_line(caught) == f"{path}, {text}"


def test_index_too_large_for_float32_is_rejected(tmp_path):
    path = written(tmp_path, "1 1:1\n-1 16777217:1\n")
    with pytest.raises(DataError, match=r"line 2: index 16777217 exceeds the 16777216 features"):
        read_svmlight(path)


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("", "f has no samples"),
        ("1 1:1\n1 2:1\n", "f has only one label, 1; expected at least two classes"),
    ],
)
def test_files_with_fewer_than_two_classes_are_rejected(tmp_path, content, text):
    with pytest.raises(DataError, match=text):
        read_svmlight(written(tmp_path, content))


def test_truncated_gzip_and_missing_files_are_reported(tmp_path):
    path = written(tmp_path, gzip.compress(LINES.encode())[:-9], "f.gz")
    with pytest.raises(DataError, match=r"f.gz cannot be read: Compressed file ended"):
        read_svmlight(path)
    with pytest.raises(DataError, match=r"file .*none does not exist"):
        read_svmlight(tmp_path / "none")


def test_the_test_file_has_the_classes_and_features_of_the_training_file(tmp_path):
    train = written(tmp_path, LINES * 4, "train")
    test = written(tmp_path, "+1 7:1\n", "test")
    problem = LIBSVM(train=str(train), test=str(test), validation=0.25)
    data = problem.data()
    assert [len(part) for part in (data.train, data.validation, data.test)] == [12, 4, 1]
    assert data.test.targets.tolist() == [1]
    assert problem.model().weights.weight.shape == (7, 1)
    assert problem.available()
    with pytest.raises(DataError, match=r"test, line 1: index 7 exceeds the 4 features"):
        LIBSVM(train=str(train), test=str(test), features=4).data()
    other = written(tmp_path, "+1 1:1\n0 1:1\n", "other")
    with pytest.raises(
        DataError, match=r"other, line 2: label 0 does not occur in the training data"
    ):
        LIBSVM(train=str(train), test=str(other)).data()


def test_without_a_test_file_a_fifth_is_held_out(tmp_path):
    train = written(tmp_path, LINES * 5)
    data = LIBSVM(train=str(train), validation=0.25).data()
    assert [len(part) for part in (data.train, data.validation, data.test)] == [12, 4, 4]
    assert data.test.targets.tolist().count(1) == 2


def test_losses_are_those_of_logistic_regression_and_of_a_linear_svm():
    scores, targets = torch.tensor([2.0, -0.5, 0.25]), torch.tensor([1, 1, 0])
    logistic = LIBSVM().evaluate(scores, targets)
    margins = [2.0, -0.5, -0.25]
    assert logistic["accuracy"] == pytest.approx(1 / 3)
    assert logistic["loss"] == pytest.approx(sum(math.log1p(math.exp(-m)) for m in margins) / 3)
    hinge = LIBSVM(objective="hinge").evaluate(scores, targets)
    assert hinge["loss"] == pytest.approx((0 + 1.5 + 1.25) / 3)


def test_sparse_gradient_contains_only_the_features_of_the_minibatch(tmp_path):
    problem = LIBSVM(train=str(written(tmp_path, LINES * 4)), validation=0.25)
    model = problem.model()
    train = problem.data().train
    place = train.inputs[:, 0].tolist().index([1, 3])  # +1 2:3
    batch = train.take(torch.tensor([place, place]))
    [gradient] = torch.autograd.grad(
        problem.loss(model(batch.inputs), batch.targets), list(model.parameters())
    )
    assert gradient.is_sparse
    gradient = gradient.coalesce()
    assert gradient.indices().tolist() == [[1]]
    torch.testing.assert_close(gradient.values(), torch.tensor([[-1.5]]))


def test_missing_file_of_a_named_dataset_is_reported_with_its_url(tmp_path, home):
    (tmp_path / "a9a").write_text(LINES)
    assert not LIBSVM(data_dir=str(tmp_path)).available()
    with pytest.raises(DataError) as caught:
        LIBSVM(data_dir=str(tmp_path)).data()
    assert one_line(caught) == (
        f"libsvm is incomplete in {tmp_path} (also searched {tmp_path / 'libsvm'}): get a9a.t from "
        "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/a9a.t"
    )
    (tmp_path / "a9a.t").write_text(LINES)
    assert LIBSVM(data_dir=str(tmp_path)).available()
    assert LIBSVM(data_dir=str(tmp_path)).model().weights.weight.shape == (123, 1)


def samples(rows):
    return b"+1 1:1 5:1\n" + b"-1 2:1\n" * (rows - 1)


@pytest.mark.parametrize(
    ("name", "index", "rows"),
    [
        ("a9a", 0, 32_561),
        ("a9a", 1, 16_281),
        ("w8a", 0, 49_749),
        ("w8a", 1, 14_951),
        ("rcv1", 0, 20_242),
    ],
)
def test_a_download_is_kept_only_if_it_parses_and_has_its_rows(name, index, rows, site, home):
    folder, base = site
    file = DATASETS[name].files[index]
    file = replace(file, urls=(base + file.name,))
    encode = bz2.compress if name == "rcv1" else bytes
    whole = encode(samples(rows))
    cache = home / ".cache" / "offbeat" / "libsvm"
    replies = {
        b"<html>Please log in</html>": f"the reply is not the dataset: .*{file.name}",
        b"": "the reply is not the dataset",
        whole[:-3]: "the reply is not the dataset",
        encode(samples(rows - 1)): f"received {rows - 1:,} rows, expected {rows:,}",
    }
    for reply, text in replies.items():
        (folder / file.name).write_bytes(reply)
        with pytest.raises(DataError, match=f"cannot download .*{text}.* download it manually"):
            obtain_files("libsvm", [file])
        assert not list(cache.iterdir())
    (folder / file.name).write_bytes(whole)
    assert obtain_files("libsvm", [file]) == list(cache.iterdir())
    assert (cache / file.name).read_bytes() == whole
    (cache / file.name).write_bytes(encode(samples(2)))  # The user's own copy.
    assert obtain_files("libsvm", [file]) == [cache / file.name]


def test_byte_order_marks_and_zero_based_indices_are_accepted(tmp_path):
    expected = [[0.5, 0, 1.25, 0], [0, 0.75, 0, 1]]
    for text in ("\ufeff+1 1:0.5 3:1.25\r\n-1 2:0.75 4:1", "1 0:0.5 2:1.25\n-1 1:0.75 3:1\n"):
        assert read_svmlight(written(tmp_path, text)).matrix.toarray().tolist() == expected
    # The test file has no index 0, but is numbered like the training file.
    problem = LIBSVM(train=str(tmp_path / "f"), test=str(written(tmp_path, "1 3:7\n", "test")))
    assert problem.data().test.inputs.tolist() == [[[3, 7]]]


@pytest.mark.parametrize("objective", ["logistic", "hinge"])
def test_libsvm_learns_a_three_class_file_with_either_objective(tmp_path, objective, capsys):
    path = written(tmp_path, "7 1:1 4:1\n-2 2:1 4:1\n3 3:1\n" * 40)
    problem = LIBSVM(train=str(path), objective=objective)
    assert read_svmlight(path).classes[:3].tolist() == [2, 0, 1]
    run = offbeat.simulate(
        SGD(), problem, cluster=offbeat.Cluster(workers=1), budget=offbeat.Budget(samples=960)
    )
    assert run.parameters["weights.weight"].shape == (4, 3)
    assert run.metrics[0].loss == pytest.approx(math.log(3) if objective == "logistic" else 2 / 3)
    assert run.metrics[-1].accuracy == 1
    assert capsys.readouterr().err.count("predicting 3 classes; for regression, use") == 1


def test_the_default_batch_size_is_lowered_for_a_small_file_only(tmp_path):
    problem = LIBSVM(train=str(written(tmp_path, "1 1:1\n-1 2:1\n" * 50)))
    run = offbeat.simulate(AsyncSGD(), problem, budget=offbeat.Budget(samples=320))
    assert (run.experiment.batch_size, run.metrics[-1].accuracy) == (72 // 16, 1)
    assert to_config(LIBSVM())["init_args"]["batch_size"] == 32


@pytest.mark.parametrize(("saved", "differing"), [(32, []), (8, ["problem.batch_size"])])
def test_an_omitted_batch_size_matches_a_saved_default(saved, differing):
    omitted = settings({"problem": to_config(LIBSVM(train="f"))})
    assert differing_settings(omitted | {"problem.batch_size": saved}, omitted) == differing


@pytest.mark.parametrize("outputs", [1, 3])
def test_unpadded_batches_match_a_dense_product(tmp_path, outputs):
    rows = read_svmlight(written(tmp_path, LINES))
    model, order = SparseLinear(4, outputs), torch.tensor([3, 0, 2, 0])
    weights = torch.nn.init.normal_(model.weights.weight, generator=torch.Generator())
    expected = (torch.tensor(rows.matrix.toarray()).float()[order] @ weights).squeeze(-1)
    torch.testing.assert_close(model(*RaggedSplit(rows).batch(order)[0]), expected)
    torch.testing.assert_close(model(pack(rows).batch(order)[0]), expected)


def test_one_long_row_does_not_cause_excessive_padding(tmp_path):
    long = "1 " + " ".join(f"{k}:0.01" for k in range(1, 3001))
    path = written(tmp_path, "1 1:1\n-1 2:1\n" * 1500 + long)
    nonzeros, problem = read_svmlight(path).matrix.nnz, LIBSVM(train=str(path))
    tracemalloc.start()
    try:
        problem.data()
        assert tracemalloc.get_traced_memory()[1] < 300 * nonzeros  # Padding takes 12,000.
    finally:
        tracemalloc.stop()
    budget = offbeat.Budget(epochs=1)
    for full in (False, True):
        run = offbeat.simulate(
            SGD(),
            problem,
            cluster=offbeat.Cluster(workers=1),
            budget=budget,
            full_batch=full,
            evaluate_every=NEVER,
        )
        assert run.metrics[0].loss == pytest.approx(math.log(2))
        assert run.metrics[-1].accuracy > 0.99


@needs_data("libsvm")
def test_logistic_regression_learns_a9a():
    problem = LIBSVM(data_dir=str(REAL_DATA / "libsvm"))
    data = problem.data()
    assert len(data.train) + len(data.validation) == 32_561
    assert int(data.train.targets.sum() + data.validation.targets.sum()) == 7_841
    assert (len(data.test), int(data.test.targets.sum())) == (16_281, 3_846)
    filled = sum(int((part.inputs[..., 1] != 0).sum()) for part in (data.train, data.validation))
    assert filled == 451_592
    model = problem.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    order = torch.from_numpy(np.random.default_rng(0).permutation(len(data.train)))
    for indices in order.split(64):
        batch = data.train.take(indices)
        optimizer.zero_grad()
        problem.loss(model(batch.inputs), batch.targets).backward()
        optimizer.step()
    accuracy = problem.evaluate(model(data.test.inputs), data.test.targets)["accuracy"]
    assert accuracy > 0.83  # Predicting the majority class gives 0.764.
