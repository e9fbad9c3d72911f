import csv
import gzip
import lzma

import numpy as np
import pytest

from offbeat.textio import yaml12
from offbeat.textio.csv_output import read_rows, write_rows
from offbeat.textio.tables import parse_table, read_table
from offbeat.textio.text import DataError, read_lines, read_text

PLAIN = "name,size,n\nZoë,1.5,1\nBo,-2,2\n"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *[("f", PLAIN.encode(e)) for e in ("utf-8", "utf-8-sig")],
        *[("f", PLAIN.replace("\n", end).encode()) for end in ("\r\n", "\r")],
        ("f.gz", gzip.compress(PLAIN.encode(), mtime=0)),
        ("f.xz", lzma.compress(PLAIN.encode())),
    ],
    ids=range(6),
)
def test_read_text_handles_encodings_line_endings_and_compression(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    assert read_text(tmp_path / name) == PLAIN


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"PK\x03\x04", "is a workbook"),
        (b"a\0b\0", "line 1: found a NUL character; remove it, or save the file as UTF-8"),
        (PLAIN.encode("utf-16"), "line 1: not UTF-8 text"),
        (PLAIN.replace("\n", "\r").encode("cp1252"), 'line 2: not UTF-8 text; save .* UTF-8"$'),
        (b"a,b\r\n1,2\0\r\n", "line 2: found a NUL character"),
        ("é\n".encode() + b"\xff", "line 2: not UTF-8 text"),
        ("привет".encode("cp1251"), "line 1: not UTF-8 text"),
    ],
)
def test_binary_and_undecodable_files_are_rejected(tmp_path, content, message):
    (tmp_path / "f").write_bytes(content)
    with pytest.raises(DataError, match=message):
        read_table(tmp_path / "f")


def test_lines_end_only_at_newlines(tmp_path):
    (tmp_path / "f").write_text("a\u2028b\n\nc\n", encoding="utf-8")
    assert read_lines(tmp_path / "f") == ["a\u2028b", "", "c"]


@pytest.mark.parametrize(
    "text",
    [
        *[PLAIN.replace(",", d) for d in (",", ";", "\t", "|", "::", "   ", " , ")],
        PLAIN.replace(",", ";").replace(".", ","),
        PLAIN.replace("\n", ",,\n,,,,\n\n"),
        PLAIN.replace("-", "\u2212").replace("size", " SIZE"),
        "sep=;\n" + PLAIN.replace(",", ";"),
        "Sizes\n" + PLAIN,
        "Sizes,,\nExported,today,\n,,\n" + PLAIN,
        "# " + PLAIN,
        PLAIN.replace("ë", "e\u0308"),
        '"name","size"\n"Zoë","1,5"\n"Bo","-2"',
        ",name,size\n0,Zoë,1.5\n1,Bo,-2\n",
        '"name" "size"\n"1" "Zoë" 1.5\n"2" "Bo" -2\n',
    ],
)
def test_table_is_parsed_from_various_layouts(text):
    table = parse_table(text, "f")
    assert table.text("name") == ["Zoë", "Bo"]
    assert table.numbers("size").tolist() == [1.5, -2]
    assert (len(table), table.is_numeric("name"), table.is_numeric("size")) == (2, False, True)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('a,b\n"x\ny",1\n\nz,oops\n', "line 5: expected a number in column 'b', got 'oops'"),
        ("a,b\n1,2\n3\n", "line 3: expected a number in column 'b', got ''"),
        ("a,b\n1,1e999\n", "line 2: expected a number"),
        ("a,b\n1,2\n3,4,5\n", "line 3: 3 values; expected 2"),
        ('a,b\n1,2\n"3,4\n5,6\n', "line 3: a quote is never closed"),
        ("a;b\n1;1,234\n", "line 2: '1,234' in column 'b' is ambiguous; write 1234 or 1.234"),
        ("b\nn/a\n1\n2\n", "line 2: expected a number in column 'b', got 'n/a'"),
        ("a,b\n1,2,5\n2,3,5\n", "line 2: 3 values; expected 2"),
        ("a,b\nx,1\ny,2\nTotal,3\n", "line 4: remove the 'Total' row"),
        ("b,b\n1,2\n", "2 columns named 'b'"),
        ("a,c\n1,2\n", "no column 'b'; its columns are a, c"),
    ],
)
def test_errors_name_the_line_and_value(text, message):
    with pytest.raises(DataError, match=message):
        parse_table(text, "f").numbers("b")


def test_table_parses_missing_values_thousands_separators_and_empty_input():
    table = parse_table("1;1.234\n2,5;NA\n", "f")
    assert not table.has_header
    np.testing.assert_array_equal(table.numbers(1, missing=True), [1234, np.nan])
    assert len(parse_table("", "f")) == len(parse_table("a,b\n", "f")) == 0


def test_written_text_is_not_a_formula_and_reads_back(tmp_path):
    texts = ["=1+1", "+a", "-a", "@a", " =a", "'=a", "'a", 'a,"b"\nc', "-1e-3"]
    write_rows(tmp_path / "f", ["=name", "x"], [(text, -0.5) for text in texts])
    with (tmp_path / "f").open(newline="") as file:
        first = [row[0] for row in csv.reader(file)]
    assert first == ["'=name", *(f"'{text}" for text in texts[:6]), *texts[6:]]
    assert read_rows(tmp_path / "f") == [{"=name": text, "x": "-0.5"} for text in texts]


def test_comments_leave_values_intact(tmp_path):
    (tmp_path / "f").write_text('# note\n#,b\n1,C# # note\n2,"a #1"\n3,#N/A\n')
    assert read_table(tmp_path / "f", comments=True).text("b") == ["C#", "a #1", "#N/A"]


def test_repeated_names_are_numbered_in_training_tables():
    assert parse_table("a,b,a\n1,2,3\n", "f", extended=True).names == ("a", "b", "a.1")


def test_rows_beyond_the_layout_sample_are_parsed_and_checked_for_width():
    start = "a,b\n" + "1,2\n" * 300
    table = parse_table(start + "3, NA,,,\n,\nNA,NA\n", "f")
    np.testing.assert_array_equal(table.numbers("a", missing=True)[-3:], [1, 3, np.nan])
    with pytest.raises(DataError, match="line 302: 3 values; expected 2"):
        parse_table(start + "3,4,5\n", "f")


def test_no_break_spaces_lay_out_yaml_but_stay_in_values():
    text = "a:~1~\nb~:\n~~c:~[2]~# note\nd:\n-~x~y\n- 'p:~q'\n".replace("~", "\u00a0")
    assert yaml12.load(text) == {"a": 1, "b": {"c": [2]}, "d": ["x\u00a0y", "p:\u00a0q"]}
