import pickle

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from sklearn import metrics
from sklearn.linear_model import Ridge
from torch import nn

import offbeat
from offbeat.cli import main
from offbeat.methods import AsyncSGD
from offbeat.problems import CSV, Split
from offbeat.problems.holdout import hold_out
from offbeat.problems.tasks import columns, table_sources
from tests.problems.tasks.training import assert_matches_plain_loop
from tests.support.experiments import NEVER


@pytest.fixture
def frame():
    rng = np.random.default_rng(0)
    area = rng.uniform(20, 200, 60).round(1)
    values = {
        "HouseId": range(60),
        "owner": [f"Doe, {k}" for k in range(60)],
        "area": np.where(np.arange(60) % 7, area, np.nan),
        "rooms": rng.integers(1, 4, 60),
        "city": rng.choice(["Köln", "Bonn", ""], 60),
        "price": (3000 * area + rng.normal(0, 1e4, 60)).round(2),
        "garden": np.where(area > 100, "Large", "None"),
    }
    return pd.DataFrame(values)


@pytest.fixture
def path(frame, tmp_path):
    frame.to_csv(tmp_path / "houses.csv", index=False)
    return tmp_path / "houses.csv"


@pytest.mark.parametrize(("target", "other"), [("garden", "price"), ("price", "garden")])
def test_one_worker_matches_pandas_and_a_plain_loop(frame, path, target, other):
    regression = target == "price"
    y = torch.tensor((frame.price if regression else 1 * (frame.garden == "None")).to_numpy())
    rest, test = hold_out(Split(torch.arange(60), y), 0.2, shuffle=True)
    train, test = hold_out(rest, 0.1, shuffle=True)[0].inputs.numpy(), test.inputs.numpy()
    numbers = frame[["area", "rooms"]].fillna(frame.area[train].median())
    numbers = (numbers - numbers.loc[train].mean()) / numbers.loc[train].std(ddof=0)
    parts = [numbers, frame.area.isna(), pd.get_dummies(frame.city)]
    x = torch.tensor(np.column_stack(parts), dtype=torch.float32)
    if regression:
        y = ((y - y[train].mean()) / y[train].std(correction=0)).float()[:, None]
    loss, outputs = (F.mse_loss, 1) if regression else (F.cross_entropy, 2)

    problem = CSV(path=path, target=target, ignore=[other])
    run, model = assert_matches_plain_loop(
        problem,
        lambda: nn.Sequential(nn.Linear(6, 64), nn.ReLU(), nn.Linear(64, outputs)),
        lambda model, rows: loss(model(x[train[rows]]), y[train[rows]]),
    )
    scores = {"accuracy": metrics.accuracy_score}
    if regression:
        scores = {"rmse": metrics.root_mean_squared_error, "mae": metrics.mean_absolute_error}
        scores["r2"] = metrics.r2_score
    predicted = np.array(problem.predict(model, path))[test]
    for name, score in scores.items():
        assert run.metrics[-1][name] == pytest.approx(score(frame[target][test], predicted), 1e-4)


@pytest.mark.parametrize(
    "options",
    [
        {"index": True, "na_rep": "NA"},
        {"sep": ";", "decimal": ",", "encoding": "utf-8-sig"},
        {"sep": "\t", "quoting": 1},
        {"header": False},
    ],
)
def test_the_file_format_does_not_change_the_data(frame, path, options):
    other = path.with_name("other.csv")
    frame.drop(columns="HouseId").to_csv(other, **{"index": False} | options)
    torch.testing.assert_close(*(vars(CSV(path=file).data().train) for file in (path, other)))


@pytest.mark.parametrize(
    ("encoding", "labels"),
    [
        ("cp1250", ["bílá", "červená"]),
        ("utf-16", ["bílá", "červená"]),
        ("iso2022_jp", ["白", "赤"]),
    ],
)
def test_tables_are_read_in_their_encoding_or_as_utf_8(tmp_path, encoding, labels):
    text = "given,color\n" + "".join(f"{label},{label}\n" for label in labels) * 20
    path = tmp_path / "table.csv"
    path.write_bytes(text.encode(encoding))
    other = tmp_path / "other.csv"
    other.write_bytes(text.encode())
    problem = CSV(path=path, encoding=encoding, test=other)
    assert problem.classes == labels
    assert problem.data().test.inputs.tolist() == [[1, 0], [0, 1]] * 20


@pytest.mark.parametrize(
    ("encoding", "message"),
    [
        (None, r"line 3: not UTF-8 text; save the file as UTF-8, .* or set problem\.encoding"),
        ("ascii", "line 3: not ASCII text"),
        ("excel", "encoding is 'excel'; pass the name of a text encoding"),
        ("hex", "encoding is 'hex'"),
    ],
)
def test_a_table_in_another_encoding_is_refused(tmp_path, encoding, message):
    path = tmp_path / "table.csv"
    path.write_bytes("size,color\n1,red\n2,červená\n".encode("cp1250"))
    with pytest.raises(ValueError, match=message):
        CSV(path=path, encoding=encoding).data()


def test_a_test_file_is_matched_by_column_name(path, capsys):
    test = path.with_name("test.csv")
    test.write_text("garden,city,rooms\nNone,Ulm,2.0\n?,Bonn,1\nLarge,Bonn,9\n")
    split = CSV(path=path, test=test, features="rooms,city", categorical="rooms").data().test
    assert split.inputs.tolist() == [[0, 1, 0, 0, 0, 0], [0, 0, 0, 0, 1, 0]]
    assert split.targets.tolist() == [1, 0]
    assert "skipping 1 of 3 rows without 'garden'" in capsys.readouterr().err
    test.write_text("garden,city\nSmall,Ulm\n")
    with pytest.raises(ValueError, match="line 2: class 'Small' does not occur"):
        CSV(path=path, test=test).data()


def test_integer_targets_are_classes_if_there_are_few(path):
    assert CSV(path=path, target="rooms").classes == CSV(path=path, target=3).classes == [1, 2, 3]
    assert CSV(path=path, target="rooms", task="regression").classes == []
    assert CSV(path=path, target="HouseId").classes == []


def test_classes_that_differ_only_in_case_need_a_task_and_inputs_get_a_notice(path, capsys):
    path.write_text("cost,y,z\n" + "5,yes,a\n7,no,b\n9,Yes,A\n" * 3)
    with pytest.raises(ValueError, match="classes 'Yes' and 'yes'; spell them alike"):
        CSV(path=path, target="y").data()
    assert CSV(path=path, target="y", task="classification").classes == ["Yes", "no", "yes"]
    assert "'Yes' and 'yes' are read as" not in capsys.readouterr().err
    assert CSV(path=path, target="z").classes == ["A", "a", "b"]
    assert "'Yes' and 'yes' are read as different categories" in capsys.readouterr().err


def test_csv_run_is_reproduced_from_its_saved_config(path, tmp_path, capsys):
    command = f"""simulate --method AsyncSGD --cluster.workers 2 --budget.samples 96 --problem CSV
        --problem.path {path} --problem.target price --problem.ignore garden,city
        --problem.categorical 3 --out {tmp_path}/a"""
    assert main(command.split()) == 0, capsys.readouterr().err
    printed = capsys.readouterr()
    assert "rmse" in printed.out
    assert "unique text): HouseId, owner" in printed.err
    assert printed.err.count("(regression) from 60 rows\n  numbers: area\n  categories: rooms") == 1
    assert main(f"simulate --config {tmp_path}/a/experiment.yaml --out {tmp_path}/b".split()) == 0
    assert (tmp_path / "a/metrics.csv").read_text() == (tmp_path / "b/metrics.csv").read_text()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("x,y\n", "has no data rows"),
        ("x,z\n1,2\n", "has no column 'y'; its columns are x, z"),
        ("x,y\n1,2\n2,3\n", "at least 3 are required"),
        ("x,y\n1,a\n2,a\n3,a\n", "fewer than two distinct values"),
        ("x,y\n1,1\n2o,2\n3,3\n", "line 3: '2o' in column 'x' is not a number.*missing"),
        ("x,y\n1,a\n2,b\n3,c\n", "3 different texts in 3 rows"),
        ("y\n1\n2\n3\n", "no input columns"),
    ],
)
def test_unusable_tables_raise_clear_errors(path, content, message):
    path.write_text(content)
    with pytest.raises(ValueError, match=message):
        CSV(path=path, target="y").data()


def test_parquet_and_dataframes_give_the_same_data(frame, path, tmp_path):
    frame = frame.assign(built=pd.date_range("2001-02-03", periods=60, freq="37h"))
    frame = frame.astype({"rooms": "Int64", "city": "category"}).assign(sold=frame.rooms > 1)
    frame.to_csv(path, index=False)
    frame.to_parquet(parquet := tmp_path / "houses.parquet")
    problem = CSV(path=frame, target="price")
    for other in (problem, CSV(path=parquet, target="price")):
        expected = CSV(path=path, target="price").data().train
        torch.testing.assert_close(vars(other.data().train), vars(expected), atol=0, rtol=0)
    model = problem.model()
    assert problem.predict(model, frame) == problem.predict(model, path)
    assert pickle.loads(pickle.dumps(problem)).path.frame.equals(frame)
    assert problem == CSV(path=frame.copy(), target="price") != CSV(path=frame[1:], target="price")
    with pytest.raises(ValueError, match="was not saved with the run"):
        CSV(path=str(problem.path)).data()
    parquet.write_text("x,y")
    with pytest.raises(ValueError, match=r"houses\.parquet cannot be read"):
        CSV(path=parquet).data()


def test_dataframe_durations_and_categories_are_encoded_and_serial_numbers_ignored(frame):
    seconds = frame[["area", "rooms", "price"]].assign(area=frame.area.round())
    typed = seconds.assign(area=pd.to_timedelta(seconds.area, unit="s"))
    typed = typed.astype({"rooms": "category"}).assign(**{"Serial No.": range(60)})
    expected = CSV(path=seconds, target="price", categorical="rooms").data().train
    torch.testing.assert_close(vars(CSV(path=typed, target="price").data().train), vars(expected))


def test_arrays_are_not_mistaken_for_tables_or_column_names(frame):
    with pytest.raises(ValueError, match="path must be a file name or a pandas DataFrame, not nd"):
        CSV(path=frame.to_numpy())
    with pytest.raises(ValueError, match="target must be the name or position of one column"):
        CSV(path=frame, target=frame.price)
    with pytest.raises(ValueError, match="problem is an instance of DataFrame; pass a problem"):
        offbeat.simulate(AsyncSGD(), frame)


def write(path, header, row, count=200):
    path.write_text("\n".join([header, *map(row, range(count))]), encoding="utf-8")
    return path


@pytest.mark.parametrize(
    ("header", "row", "target"),
    [
        ("day,y", lambda k: f"{'MTWHF'[k % 5]},{[3.5, 1, 9, 4, 6][k % 5]}", -1),
        ("", lambda k: f'{10 + k / 10}   {4 + k % 3}   {400 - k}.0\t"car {k % 7}"', 0),
        ("area,y", lambda k: f'"{800 + 7 * k:,}","{90000 + 1111 * k:,}"', -1),
        ("cost,y", lambda k: f'"${800 + 7 * k:,}",{k}.5 €', -1),
        ("date,y", lambda k: f"{np.datetime64(18262 + k, 'D')},{100 + k}", -1),
        ("0,1,2,y", lambda k: f"{k}.5,0.5,{k % 7}.5,{k}", -1),
    ],
    ids=["weekdays", "spaces and a tab", "thousands", "amounts", "dates", "numbered header"],
)
def test_ridge_regression_fits_the_encoded_columns_of_a_linear_table(tmp_path, header, row, target):
    data = CSV(path=write(tmp_path / "t.csv", header, row), target=target).data()
    assert len(data.train) + len(data.validation) + len(data.test) == 200
    fit = Ridge().fit(data.train.inputs, data.train.targets)
    assert fit.score(data.test.inputs, data.test.targets) > 0.99


def test_a_numbered_header_is_not_a_class_and_test_labels_may_end_with_a_period(tmp_path):
    train = write(tmp_path / "a", "0,1,2,label", lambda k: f"{k},{k % 3},7,{['cat', 'dog'][k % 2]}")
    test = write(tmp_path / "b", "|1x3 Title", lambda k: f"{k}, 0, 7, {['cat', 'dog'][k % 2]}.", 4)
    assert CSV(path=train).classes == ["cat", "dog"]
    train = write(tmp_path / "c", "", lambda k: f"{k}, 0, 7, {['cat', 'dog'][k % 2]}")
    assert CSV(path=train, test=test).data().test.targets.tolist() == [0, 1, 0, 1]


def test_a_class_can_be_called_na(tmp_path, capsys):
    rows = [f"{k / 4 if k % 9 else 'NA'},{('EU', 'NA', 'SA')[k % 3]}\n" for k in range(90)]
    (path := tmp_path / "regions.csv").write_text("".join(["x,region\n", *rows, "1.5,\n"]))
    assert CSV(path=str(path)).classes == ["EU", "SA"]
    assert "if 'NA' is a class, set problem.missing to ''" in capsys.readouterr().err
    assert CSV(path=str(path), missing="").classes == ["EU", "NA", "SA"]
    assert "(3 classes) from 90 rows\n  numbers: x" in capsys.readouterr().err


def test_missing_option_adds_markers_for_missing_values(tmp_path):
    def row(text, number):
        return lambda k: f"{k if k % 9 else text},{k if k % 7 else number},{k % 2}"

    marked = CSV(path=write(tmp_path / "a", "a,b,y", row("Unknown", -99.0)), missing="unknown,-99")
    empty = CSV(path=write(tmp_path / "b", "a,b,y", row("", "")))
    assert torch.equal(marked.data().train.inputs, empty.data().train.inputs)


@pytest.mark.parametrize("module", [table_sources, columns])
def test_table_too_large_for_memory_is_rejected(path, monkeypatch, module):
    monkeypatch.setattr(module, "memory_capacity", lambda: 1000)
    with pytest.raises(ValueError, match=r"houses\.csv .* memory"):
        CSV(path=path).data()


@pytest.mark.slow
def test_default_lr_and_batch_size_are_lowered_only_when_necessary(tmp_path, capsys):
    path = write(tmp_path / "t.csv", "a,b,c,y", lambda k: f"{k},{k + k * k % 99},{k % 7},{2 * k}")

    def simulate(workers, **settings):
        cluster, budget = offbeat.Cluster(workers=workers), offbeat.Budget(samples=3200)
        problem = CSV(path=path, **settings)
        return offbeat.simulate(
            AsyncSGD(), problem, cluster=cluster, budget=budget, evaluate_every=NEVER
        )

    run = simulate(1)
    assert (run.description.learning_rate, run.experiment.batch_size) == (0.1, 16)
    assert "using" not in capsys.readouterr().err
    run = simulate(16)
    assert run.metrics[-1]["r2"] > 0.8
    assert "using learning rate" in capsys.readouterr().err
    run.save(tmp_path / "run")
    assert offbeat.load_run(tmp_path / "run").experiment.batch_size == 144 // 16
    with pytest.raises(ValueError, match="fewer than batch_size 16"):
        simulate(16, batch_size=16)
    command = (
        f"simulate --method AsyncSGD --problem CSV --problem.path {path} --budget.samples 3200"
    )
    assert main(f"{command} --optimizer.lr 0.1 --out {tmp_path}/given".split()) == 1
