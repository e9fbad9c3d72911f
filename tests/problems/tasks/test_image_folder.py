import contextlib
import subprocess
import sys

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image

from offbeat.problems import ImageFolder
from offbeat.problems.tasks.image_folder import read_image
from tests.problems.tasks.training import assert_matches_plain_loop, simulate

PIXELS = np.random.default_rng(0).integers(0, 256, (20, 8, 8, 3), dtype=np.uint8)


def write(root, classes=("cat", "dog"), count=10):
    for label, name in enumerate(classes):
        (root / name).mkdir(parents=True)
        for k in range(count):
            Image.fromarray(PIXELS[label * count + k]).save(root / name / f"{k}.PNG")


def test_one_worker_matches_a_plain_loop(tmp_path):
    for split in ("train", "val", "test"):
        write(tmp_path / split)
    images = torch.from_numpy(PIXELS).permute(0, 3, 1, 2).contiguous()
    labels = torch.arange(20) // 10
    problem = ImageFolder(path=tmp_path, size=8, width=4, batch_size=4)

    def loss_of(model, rows):
        return F.cross_entropy(model(images[rows]), labels[rows])

    run, model = assert_matches_plain_loop(problem, problem.model, loss_of)
    assert run.metrics[-1].loss == pytest.approx(loss_of(model, ...).item(), rel=1e-5)


def test_augmented_runs_do_not_depend_on_prefetching(tmp_path):
    write(tmp_path)
    plain, first, second = (
        simulate(ImageFolder(path=tmp_path, size=8, width=4, batch_size=4, **settings), 3).vector
        for settings in ({}, {"augment": True}, {"augment": True, "num_workers": 1})
    )
    assert torch.equal(first, second)
    assert not torch.equal(first, plain)


def test_class_directories_are_split_and_other_files_are_skipped(tmp_path):
    write(tmp_path, ("bus", "train"))
    write(tmp_path, (".ipynb_checkpoints", "__MACOSX"))
    for name in ("bus/._0.png", "bus/Thumbs.db", "README.txt"):
        (tmp_path / name).touch()
    with contextlib.suppress(OSError):  # On Windows, links need a privilege.
        (tmp_path / "bus/loop").symlink_to(tmp_path)
    problem = ImageFolder(path=tmp_path, size=8)
    data = problem.data()
    splits = data.train, data.validation, data.test
    assert problem.classes == ["bus", "train"]
    assert [split.labels().bincount().tolist() for split in splits] == [[7, 7], [1, 1], [2, 2]]
    assert len(torch.cat([next(split.batches(20))[0] for split in splits]).unique(dim=0)) == 20


def test_val_is_the_test_split_if_test_has_no_labels(tmp_path, capsys):
    write(tmp_path / "Train")
    write(tmp_path, ("valid/dog", "test"), count=3)
    data = ImageFolder(path=tmp_path).data()
    assert (len(data.train), data.test.labels().tolist()) == (18, [1, 1, 1])
    assert "test, which has no class directories" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("train", "test"),
    [("training_set", "test_set"), ("a/seg_train/seg_train", "a/seg_test/seg_test"), ("x", "y")],
)
def test_split_directories_are_recognized_by_structure(tmp_path, train, test):
    write(tmp_path / train)
    write(tmp_path / test, count=2)
    problem = ImageFolder(path=tmp_path)
    if train == "x":
        with pytest.raises(ValueError, match=r"may be splits or classes; set problem\.splits"):
            problem.data()
        assert ImageFolder(path=tmp_path, splits=[]).classes == ["x", "y"]
        problem = ImageFolder(path=tmp_path, splits="x,y")
    assert (problem.classes, len(problem.data().test)) == (["cat", "dog"], 4)


def test_twelve_bit_images_use_the_whole_range(tmp_path):
    for name, step in (("bright", 4), ("dark", 1)):
        (tmp_path / name).mkdir()
        for k in range(5):
            pixels = np.arange(1024, dtype=np.uint16).reshape(32, 32) * step
            Image.fromarray(pixels).save(tmp_path / name / f"{k}.png")
    images, _ = next(ImageFolder(path=tmp_path).data().test.batches(2))
    assert [len(image.unique()) for image in images] == [256, 64]


@pytest.mark.parametrize(
    ("name", "mode", "color", "expected"),
    [
        ("a.jpg", "L", 90, [90, 90, 90]),
        ("a.png", "I;16", 90 * 257, [90, 90, 90]),
        ("a.png", "RGBA", (0, 0, 0, 0), [255, 255, 255]),
        ("a.gif", "P", (1, 2, 3), [1, 2, 3]),
        ("a.tiff", "CMYK", (255, 0, 0, 0), [0, 255, 255]),
    ],
)
def test_pixel_formats_become_rgb(tmp_path, name, mode, color, expected):
    Image.new(mode, (50, 30), color).save(tmp_path / name)
    assert read_image(tmp_path / name, 4).flatten(1).T.tolist() == [expected] * 16


def test_images_are_turned_upright_and_center_cropped(tmp_path):
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.fromarray(np.rot90(np.hstack(PIXELS[:3]))).save(tmp_path / "a.png", exif=exif)
    assert np.array_equal(read_image(tmp_path / "a.png", 8).permute(1, 2, 0), PIXELS[1])


def test_unusable_directories_raise_clear_errors(tmp_path):
    write(tmp_path / "train")
    write(tmp_path / "test", ["fox"])
    (tmp_path / "train/cat/0.PNG").write_text("<html>")
    (tmp_path / "train/dog/7.PNG").write_bytes((tmp_path / "train/dog/7.PNG").read_bytes()[:99])
    for path, message in [
        ("none", "cannot read image directory"),
        ("train/cat", "no labeled images"),
        ("test", "only the class 'fox'"),
        (".", "class 'fox', which has no training images"),
        ("train", r"cannot read 2 of 20 images.*cat.0.PNG.*dog.7.PNG"),
    ]:
        with pytest.raises(ValueError, match=message):
            simulate(ImageFolder(path=tmp_path / path, batch_size=4), 1)


PEAKS = """
import re, sys, offbeat
from pathlib import Path
from offbeat.methods import SGD
from offbeat.problems import ImageFolder
for path in sys.argv[1:]:
    problem = ImageFolder(path=path, size=160, width=1, batch_size=4, evaluated=8)
    run = offbeat.simulate(
        SGD(), problem, cluster=offbeat.Cluster(workers=1), budget=offbeat.Budget(samples=16),
        evaluate_every=16,
    )
    assert run.error is None
    read = sum(len(labels) for _, labels in problem.data().train.batches(4))
    print(read, re.search(r"VmHWM:\\s*(\\d+)", Path("/proc/self/status").read_text())[1])
"""


@pytest.mark.slow
@pytest.mark.linux
def test_peak_memory_grows_by_under_ten_percent_for_ten_times_the_images(tmp_path):
    Image.new("RGB", (160, 160), "teal").save(tmp_path / "image.bmp")
    for count in (200, 2000):
        for k in range(count):
            file = tmp_path / f"{count}/{k % 2}/{k}.bmp"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.hardlink_to(tmp_path / "image.bmp")
    command = [sys.executable, "-c", PEAKS, tmp_path / "200", tmp_path / "2000"]
    few, small, many, large = map(int, subprocess.check_output(command).split())
    print(f"peak memory: {small} kB and {large} kB")
    assert many == 10 * few
    assert (many - few) * 3 * 160**2 / 1024 > 0.1 * small, "keeping the images must fail the test"
    assert large < 1.1 * small
