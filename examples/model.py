"""A small model that classifies sets of four tokens. five_experiments.sh studies it.

offbeat simulate --problem examples/model.py:make --method AsyncSGD
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from offbeat.problems import Problem, Supervised


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(400, 8)
        nn.init.normal_(self.embedding.weight, std=0.1)
        self.hidden = nn.Linear(8, 64)
        self.out = nn.Linear(64, 3)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.out(F.relu(self.hidden(self.embedding(tokens).sum(1))))


def make(batch_size: int = 16) -> Problem:
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(400, (5000, 4), generator=generator)
    labels = torch.randn(400, 3, generator=generator)[tokens].sum(1).argmax(1)
    return Supervised(
        model_factory=Classifier,
        train=TensorDataset(tokens[:4000], labels[:4000]),
        test=TensorDataset(tokens[4000:], labels[4000:]),
        loss_function=F.cross_entropy,
        batch_size=batch_size,
        validation=0.1,  # Every run holds out the same tenth, whether or not it is tuned.
    )
