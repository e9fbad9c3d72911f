import itertools

import torch
import torch.nn.functional as F

from offbeat.problems import CIFAR10, Data, Split, crop_and_flip, images
from tests.problems.tasks.training import simulate


def test_crop_and_flip_produces_every_valid_crop_and_flip():
    torch.manual_seed(0)
    originals = torch.randint(1, 256, (2, 3, 32, 32), dtype=torch.uint8)
    labels = torch.arange(2000) % 2
    padded, choices = F.pad(originals, [4] * 4), {}
    for label, top, left, flip in itertools.product(range(2), range(9), range(9), [(), (2,)]):
        crop = padded[label, :, top : top + 32, left : left + 32].flip(flip)
        choices[label, crop.numpy().tobytes()] = top, left, flip
    augmented = zip(*crop_and_flip(originals[labels], labels), strict=True)
    assert len({choices[int(y), x.numpy().tobytes()] for x, y in augmented}) == 9 * 9 * 2


def test_cifar_augmentation_is_reproducible_and_affects_only_training(monkeypatch):
    torch.manual_seed(0)
    split = Split(torch.randint(256, (8, 3, 32, 32), dtype=torch.uint8), torch.arange(8))
    monkeypatch.setattr(images, "_load", lambda files: Data(split, split, split))
    plain, first, second = (
        simulate(CIFAR10(network="lenet5", batch_size=4, augment=augment), 3)
        for augment in (False, True, True)
    )
    assert torch.equal(first.vector, second.vector)
    assert not torch.equal(first.vector, plain.vector)
    assert first.metrics[0].loss == plain.metrics[0].loss
