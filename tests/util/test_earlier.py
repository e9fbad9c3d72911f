"""Whatever is in the way moves to earlier/N, wholly or not at all."""

import pytest

from offbeat.util.earlier import keep_earlier
from offbeat.util.replacing import replacing_results
from tests.support.open_files import OpenFiles


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")


def read(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {p.relative_to(folder).as_posix(): p.read_text(encoding="utf-8") for p in files}


def test_each_move_gets_a_higher_number_and_one_line(tmp_path, capsys):
    write(tmp_path, {"a": "1", "b/c": "2", "b/d": "3", "earlier/9/a": "0", "earlier/notes": "4"})
    assert keep_earlier(tmp_path, [tmp_path / "missing"]) is None
    kept = keep_earlier(tmp_path, [tmp_path / name for name in ("a", "missing", "b/c", "a")])
    assert kept == tmp_path / "earlier" / "10"
    assert read(kept) == {"a": "1", "b/c": "2"}
    assert read(tmp_path / "b") == {"d": "3"}
    assert capsys.readouterr().err == f"offbeat: moved the earlier a, b to {kept}\n"


def test_nothing_moves_if_one_file_is_open(tmp_path, monkeypatch):
    write(tmp_path, {"a/b": "1", "c": "2"})
    before = sorted(tmp_path.rglob("*"))
    OpenFiles(monkeypatch).hold(tmp_path / "c")
    with pytest.raises(PermissionError, match="c is open in another program"):
        keep_earlier(tmp_path, [tmp_path / "a/b", tmp_path / "c"])
    assert sorted(tmp_path.rglob("*")) == before


def test_each_result_is_kept_once_with_its_figures(tmp_path):
    for table in ("first", "first", "second", "first", "third"):
        with replacing_results(tmp_path, ["table"]) as draft:
            write(draft, {"table": table, "figure": f"of the {table}"})
    assert read(tmp_path) == {
        f"{folder}{name}": text
        for folder, table in {"": "third", "earlier/1/": "first", "earlier/2/": "second"}.items()
        for name, text in {"table": table, "figure": f"of the {table}"}.items()
    }
