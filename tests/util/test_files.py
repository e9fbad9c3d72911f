"""Renaming and replacing files that another program holds open, as on Windows."""

import os
import re
from pathlib import Path

import pytest
import torch

from offbeat.encoding.write import encode_message
from offbeat.util.files import check_writable, crc32, move, write_directory, write_text
from tests.support.open_files import OpenFiles


@pytest.fixture
def opened(monkeypatch):
    return OpenFiles(monkeypatch)


@pytest.fixture
def table(tmp_path):
    write_text(tmp_path / "table.csv", "old\n")
    return tmp_path / "table.csv"


def test_a_write_waits_for_a_file_that_is_open_briefly(table, opened):
    opened.hold(table, seconds=1)
    write_text(table, "new\n")
    assert table.read_text() == "new\n"


def test_a_file_that_stays_open_is_named_and_left_intact(table, opened):
    opened.hold(table)
    message = f"{re.escape(str(table))} is open in another program.*close it"
    with pytest.raises(OSError, match=f"^{message}"):
        write_text(table, "new\n")
    with pytest.raises(OSError, match=f"^{message}"):
        move(table, table.with_name("other.csv"))
    with pytest.raises(OSError, match=f"^a file in {re.escape(str(table.parent))} is open"):
        move(table.parent, table.parent.with_name("other"))
    assert table.read_text() == "old\n"
    assert os.listdir(table.parent) == [table.name]


def test_an_unchanged_file_is_not_replaced(table, opened):
    opened.hold(table)
    write_text(table, "old\n")
    assert opened.now == 0
    assert os.listdir(table.parent) == [table.name]


def test_a_denied_folder_is_tried_once_and_a_writable_one_is_left_empty(tmp_path, monkeypatch):
    check_writable(tmp_path)
    assert not os.listdir(tmp_path)
    tried = []

    def deny(path, mode):
        tried.append(path.parent)
        raise PermissionError

    monkeypatch.setattr(Path, "open", deny)
    with pytest.raises(PermissionError):
        check_writable(tmp_path)
    assert tried == [tmp_path]


def test_a_checksum_or_a_write_leaves_a_buffer_intact(tmp_path):
    message = encode_message({"vector": torch.ones(1 << 21)})
    before = bytes(message)
    crc32(message)
    write_directory(tmp_path / "folder", [("message", message)])
    assert bytes(message) == before == (tmp_path / "folder" / "message").read_bytes()
