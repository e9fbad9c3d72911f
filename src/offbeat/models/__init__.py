"""Small PyTorch models used by the built-in problems.

Start with `images.py`.
"""

from offbeat.models.images import IMAGE_NETWORKS, ImageNetwork, image_network
from offbeat.models.lenet import course_lenet, lenet5
from offbeat.models.linear import SparseLinear
from offbeat.models.resnet import ResNet
from offbeat.models.sequence import CharacterGRU, CharacterTransformer
from offbeat.models.standardize import Standardize
from offbeat.models.translation import TranslationTransformer

__all__ = [
    "IMAGE_NETWORKS",
    "CharacterGRU",
    "CharacterTransformer",
    "ImageNetwork",
    "ResNet",
    "SparseLinear",
    "Standardize",
    "TranslationTransformer",
    "course_lenet",
    "image_network",
    "lenet5",
]
