"""Small problems that have the common layers and losses."""

from functools import partial

import torch
import torch.nn.functional as F
from torch import nn

from offbeat.problems import Split, Supervised

GENERATOR = torch.Generator().manual_seed(0)
FEATURES = torch.randn(24, 6, generator=GENERATOR)
SEQUENCES = torch.randn(24, 4, 6, generator=GENERATOR)
IMAGES = torch.randn(24, 2, 8, 8, generator=GENERATOR)
TOKENS = torch.randint(5, (24, 4), generator=GENERATOR)
CLASSES = torch.arange(24) % 3
ONE_HOT = F.one_hot(CLASSES).float()


def around(*layers):
    return nn.Sequential(nn.Linear(6, 6), *layers, nn.Linear(6, 3))


def flattened(*layers, features):
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(features, 3))


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.attention = nn.MultiheadAttention(6, 2, batch_first=True)
        self.projection = nn.Linear(6, 6)

    def forward(self, x):
        keys = self.projection(x)
        x = F.scaled_dot_product_attention(x, keys, x, is_causal=True)
        return self.attention(x, x, x)[0]


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer = kind(6, 3, batch_first=True)

    def forward(self, x):
        return self.layer(x)[0][:, -1]


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(5, 6)
        self.head = nn.Linear(6, 5)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        return self.head(self.embedding(tokens).mean(dim=1))


class Teacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(6, 3)

    def forward(self, x):
        with torch.no_grad():
            target = self.layer(x.flip(1))
        return self.layer(x) * target + self.layer(x).detach()


class Convolutional(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Conv2d(2, 3, 3, padding=1)
        self.second = nn.Conv2d(3, 3, 3)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.first(x)), 2)
        return F.relu(F.max_pool2d(self.second(x), 2)).flatten(1)


def lenet():
    return flattened(nn.Conv2d(2, 3, 3), nn.ReLU(), nn.MaxPool2d(2), features=27)


def encoder():
    layer = nn.TransformerEncoderLayer(6, 2, 8, dropout=0.0, batch_first=True)
    return flattened(layer, features=24)


def embedding(**options):
    return flattened(nn.Embedding(5, 6, **options), features=24)


def normalized_images():
    layers = nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.GroupNorm(2, 4), nn.AdaptiveAvgPool2d(2)
    return flattened(*layers, features=16)


def case(factory, inputs=FEATURES, loss=F.cross_entropy, targets=CLASSES, penalty=None):
    data = Split(inputs, targets)
    fields = {"train": data, "validation": data, "test": data, "batch_size": 6}
    return Supervised(model_factory=factory, loss_function=loss, penalty=penalty, **fields)


WEIGHTED = nn.CrossEntropyLoss(torch.tensor([0.5, 1, 2]), ignore_index=1)
DENSE = {
    "activations": case(lambda: around(nn.ReLU(inplace=True), nn.GELU(), nn.SiLU(), nn.Tanh())),
    "PReLU": case(lambda: around(nn.PReLU(6), nn.Softplus())),
    "batch norm": case(lambda: around(nn.BatchNorm1d(6))),
    "layer norm": case(lambda: around(nn.LayerNorm(6), nn.RMSNorm(6))),
    "embedding": case(embedding, TOKENS),
    "padding": case(partial(embedding, padding_idx=0), TOKENS),
    "frequency": case(partial(embedding, scale_grad_by_freq=True), TOKENS),
    "tied": case(Tied, TOKENS),
    "attention": case(lambda: flattened(Attention(), features=24), SEQUENCES),
    "encoder": case(encoder, SEQUENCES),
    "no_grad": case(Teacher),
    "class weights": case(around, loss=WEIGHTED),
    "regression": case(around, loss=nn.HuberLoss(), targets=ONE_HOT),
    "binary": case(around, loss=nn.BCEWithLogitsLoss(), targets=ONE_HOT),
    "penalty": case(around, penalty=lambda model: model[0].weight.abs().sum()),
}
CONVOLUTIONAL = {
    "LeNet": case(lenet, IMAGES),
    "convolutions in forward": case(Convolutional, IMAGES),
    "normalized images": case(normalized_images, IMAGES),
    "1D convolution": case(lambda: flattened(nn.Conv1d(4, 2, 3, groups=2), features=8), SEQUENCES),
}
RECURRENT = {kind.__name__: case(partial(Recurrent, kind), SEQUENCES) for kind in (nn.LSTM, nn.GRU)}
PROBLEMS = DENSE | CONVOLUTIONAL | RECURRENT
