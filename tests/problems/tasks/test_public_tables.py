"""Tables with the irregularities of public datasets."""

import random

import numpy as np
import pytest
import torch

from offbeat.problems import CSV
from offbeat.problems.tasks.column_types import Categories, Dates, Times, infer
from offbeat.problems.tasks.table_sources import is_header_data
from offbeat.textio.tables import read_table
from tests.support.columns import column, read


@pytest.fixture
def table(tmp_path):
    def write(rows, name="t.csv"):
        (tmp_path / name).write_text("\n".join(rows) + "\n")
        return str(tmp_path / name)

    return write


def size(problem):
    data = problem.data()
    return len(data.train) + len(data.validation) + len(data.test)


def categories(count=120):
    rng = random.Random(0)
    choices = [("small", "large"), ("y", "n"), ("y", "n", "?"), ("benign", "malignant")]
    return [",".join(map(rng.choice, choices)) for _ in range(count)]


@pytest.mark.parametrize("first", ["small,y,y,benign", "rare,y,?,benign", "small,y,n,benign"])
def test_first_row_is_read_as_data_if_its_values_recur(table, first):
    problem = CSV(path=table([first, *categories()]))
    assert size(problem) == 121
    assert len(problem.predict(problem.model(), table([first], "one.csv"))) == 1
    assert size(CSV(path=problem.path, test=table([first], "test.csv"))) == 122


@pytest.mark.parametrize(
    "text",
    [
        "a,b\nx,y\na,b\nz,y\n",
        "x,y,n\n1,y,n\n2,n,y\n",
        "a,b,c\na,x,y\nz,x,y\n",
        ",0,1\n0,0,1\n1,0,1",
    ],
)
def test_a_header_may_share_words_with_its_columns(table, text):
    assert not is_header_data(read_table(table([text]), extended=True))


def test_header_name_that_is_also_a_value_prints_a_notice(table, capsys):
    rows = [f"{k % 2 * 'sp' or 'h'}am,w{k // 2}" for k in range(1, 40)]
    assert size(CSV(path=table(["ham,first", *rows]), target=0)) == 39
    assert "'ham' is also a value; if it is data, set problem.header" in capsys.readouterr().err


@pytest.mark.parametrize(
    "cells",
    [["18.00.00", "00.30.00"], ["18:00:00", "0:30:00"], ["18:00", "00:30"], ["6:00 PM", "12:30am"]],
)
def test_times_are_fractions_of_the_day(cells):
    np.testing.assert_allclose(read([*cells, ""]), [0.75, 1 / 48, np.nan])


def test_dotted_times_are_distinguished_from_dotted_dates():
    for cells, kind in [
        (["10.11.12", "13.11.12"], Dates),
        (["10.11.12", "13.45.12"], Times),
        (["12:30", "13:30", "45:10"], Categories),
    ]:
        assert type(infer(column(cells), "x")) is kind
    days = read(["02/01/2020 00.00.00", "13/01/2020 12.00"])
    np.testing.assert_array_equal(days, [18263, 18274.5])
    with pytest.raises(ValueError, match=r"line 26: '25.00.00' .* is not a valid time"):
        read([f"{hour:02}.00.00" for hour in (*range(24), 25)])


def test_csv_reads_day_first_dates_dotted_times_and_decimal_commas(table, capsys):
    rows = [f"{13 + k // 24}/03/2004;{k % 24:02}.00.00;0,{k}1;0,{k}2" for k in range(18, 138)]
    assert size(CSV(path=table(["Date;Time;CO;AH", *rows]))) == 120
    assert "dates: Date (day first)\n  times: Time\n  numbers: CO" in capsys.readouterr().err


def test_both_decimal_separators_are_read_unless_a_number_is_ambiguous(table, capsys):
    rows = ["x;y", *(f"0,{k}5;0,{k}5" for k in range(10)), "1.00;1,00"]
    data = CSV(path=table(rows)).data()
    for split in (data.train, data.validation, data.test):
        torch.testing.assert_close(split.inputs, split.targets)
    assert "column 'x' has both decimal points and commas" in capsys.readouterr().err
    for problem in (CSV(path=table(rows), decimal=","), CSV(path=table([*rows, "1.200;1"], "u"))):
        with pytest.raises(ValueError, match=r"line 12: expected a number .* got '1.00'"):
            problem.data()


def test_an_unnamed_column_is_named_by_the_number_that_ignore_takes(table, capsys):
    path = table([f"{k % 7}.5,song {k % 190} title,{k % 13}.25,{k % 2}" for k in range(200)])
    CSV(path=path).data()
    assert "column 1 (counted from 0) looks like free text" in capsys.readouterr().err
    assert CSV(path=path, ignore=(1,)).data().train.inputs.shape[1] == 2


def test_a_free_text_column_gets_a_notice_or_an_error_if_it_is_the_only_feature(table, capsys):
    rows = [f"{'ham' if k % 5 else 'spam'},call me at {k},c{k % 30}" for k in range(100)]
    path = table(["type,text,city", *rows, *rows[:10]])
    CSV(path=path, target="type").data()
    notice = "column 'text' looks like free text or IDs: 90 of 110 values are unique"
    assert notice in (printed := capsys.readouterr().err)
    assert printed.count("free text") == 1
    CSV(path=path, target="type", categorical="text").data()
    assert "free text" not in capsys.readouterr().err
    with pytest.raises(ValueError, match="'text' is empty, an ID or free text"):
        CSV(path=table(["type,text,city", *rows]), target="type", ignore="city").data()


@pytest.mark.parametrize(
    ("seen", "unseen"),
    [
        (lambda k: 0, 50_000),
        (lambda k: 1 + k % 7 / 1e4, -3),
        (lambda k: f"2020-03-{1 + k % 3:02}", "2024-09-17"),
    ],
)
def test_values_outside_the_training_range_do_not_dominate_the_loss(table, capsys, seen, unseen):
    def rows(value):
        return ["odd,x,y", *(f"{value(k)},{k % 10},{k % 10}.5" for k in range(100))]

    problem = CSV(path=table(rows(seen)), test=table(rows(lambda k: unseen), "test.csv"), layers=0)
    train, test = problem.data().train, problem.data().test
    assert "clipping 'odd' in 100 of 100 unseen rows" in capsys.readouterr().err
    assert test.inputs.abs().max() <= train.inputs.abs().max() + 1.001
    torch.manual_seed(0)
    model = problem.model()
    loss = problem.loss(model(test.inputs), test.targets)
    assert loss < 3 * problem.loss(model(train.inputs), train.targets)
    assert max(map(abs, problem.predict(model, problem.test))) < 20


def test_an_outlier_in_a_held_out_row_is_clipped_and_the_others_are_not(table):
    def inputs(outlier):
        rows = [f"{1e9 if k == outlier else k},{k}.5" for k in range(50)]
        return CSV(path=table(["x,y", *rows], f"{outlier}.csv")).data().test.inputs[:, 0]

    clean = CSV(path=table(["x,y", *(f"{k},{k}.5" for k in range(50))])).data()
    torch.testing.assert_close(clean.test.inputs, clean.test.targets)
    order = torch.cat([clean.test.targets, clean.validation.targets, clean.train.targets])
    clipped = inputs(int((order < order[0]).sum()))
    assert clipped[0].item() == pytest.approx(clean.train.inputs.max().item() + 1)
    assert torch.equal(clipped[1:], clean.test.inputs[1:, 0])


def test_csv_summary_counts_only_rows_that_have_a_target(table, capsys):
    rows = [f"{k},{('a', 'b', '', 'unknown')[k % 4]}" for k in range(40)]
    assert size(CSV(path=table(["x,y", *rows, ",", ","]), missing="unknown")) == 20
    assert "(2 classes) from 20 rows" in capsys.readouterr().err
