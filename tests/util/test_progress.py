"""Progress bars."""

import os

import pytest

from offbeat.util.progress import progress_bar


@pytest.mark.skipif(not hasattr(os, "openpty"), reason="needs a pseudo-terminal")
def test_a_terminal_without_a_size_shows_the_bar(monkeypatch):
    reader, writer = os.openpty()
    with open(writer, "w", encoding="utf-8") as terminal, open(reader, "rb", 0) as screen:
        assert os.get_terminal_size(writer) == (0, 0)
        monkeypatch.setattr("sys.stderr", terminal)
        with progress_bar("training", transient=True):
            pass
        print(file=terminal, flush=True)
        assert b"training:   0%" in screen.read(4096)
