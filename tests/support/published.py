"""Files as data sets publish them, for tests of the loaders."""

import gzip
import hashlib
import os
import struct
from pathlib import Path

import numpy as np
import pytest

from offbeat.problems.fetch import PublishedFile

_NAMED = os.environ.get("OFFBEAT_DATA")
REAL_DATA = Path(_NAMED or os.devnull).absolute()


def needs_data(folder):
    """Skip a test unless this folder of real data is in the directory that OFFBEAT_DATA names."""
    reason = f"OFFBEAT_DATA has no folder {folder}" if _NAMED else "OFFBEAT_DATA is not set"
    return pytest.mark.skipif(not (REAL_DATA / folder).is_dir(), reason=reason)


def one_line(caught):
    text = str(caught.value)
    assert "\n" not in text
    return text


def idx(array):
    array = np.asarray(array, dtype=np.uint8)
    return struct.pack(f">BBBB{array.ndim}I", 0, 0, 8, array.ndim, *array.shape) + array.tobytes()


def sha256(content):
    return hashlib.sha256(content).hexdigest()


def published(name, content, base="http://127.0.0.1:9/"):
    packed = gzip.compress(content, mtime=0)
    file = PublishedFile(
        name=name,
        urls=(base + name,),
        sha256=sha256(packed),
        unpacked_sha256=sha256(content),
    )
    return file, packed
