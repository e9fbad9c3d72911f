import pytest
import torch

from offbeat.tensors.vectors import Cloner, copy_into

X = torch.arange(12.0)
UNUSUAL = [X.double(), X.int(), X.view(3, 4), X.repeat(2)[::2], X[:0], X[0], X.repeat(2000)]


@pytest.mark.parametrize("x", [*UNUSUAL, X.to_sparse(), X.clone().requires_grad_()])
def test_a_clone_keeps_the_properties_of_its_source(x):
    cloner = Cloner()
    for source in (x, X, x, X):
        clone = cloner.clone(source)
        torch.testing.assert_close(clone, source, rtol=0, atol=0)
        assert clone.requires_grad == source.requires_grad


def test_clones_share_no_memory():
    cloner, x = Cloner(), torch.zeros(1)
    clones = [cloner.clone(x.add_(1)) for _ in range(100)]
    assert torch.cat(clones).tolist() == list(range(1, 101))


def test_cloner_falls_back_to_pytorch_for_tensors_without_storage():
    def clone_tail(x):
        return Cloner().clone(x[2:])

    assert torch.equal(torch.vmap(clone_tail)(X.view(3, 4)), X.view(3, 4)[:, 2:])
    assert torch.equal(torch.func.functionalize(clone_tail)(X), X[2:])
    assert clone_tail(X.to("meta")).is_meta


@pytest.mark.parametrize("x", [X, X.double(), X.repeat(2)[::2], X[5:6]])
def test_copy_into_converts_and_broadcasts(x):
    out = torch.empty(12)
    copy_into(out, x)
    assert torch.equal(out, torch.empty(12).copy_(x))
