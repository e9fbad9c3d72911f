"""torchvision reads the generated data sets, and downloads nothing."""

import pytest
from torchvision import datasets

from tests.support.torchvision_data import TEST, TRAIN, generate_downloads

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["CIFAR10", "CIFAR100", "MNIST", "FashionMNIST"])
def test_torchvision_reads_the_generated_files(name, tmp_path, monkeypatch):
    generate_downloads(monkeypatch)
    kind = getattr(datasets, name)
    assert len(kind(tmp_path, train=True, download=True)) == TRAIN
    assert len(kind(tmp_path, train=False)) == TEST


def test_another_download_fails_the_test(tmp_path, monkeypatch, site):
    generate_downloads(monkeypatch)
    _, address = site
    monkeypatch.setattr(datasets.STL10, "url", address + "stl10.tar.gz")
    with pytest.raises(pytest.fail.Exception, match=r"downloads .*stl10"):
        datasets.STL10(tmp_path, download=True)
