"""Private names are declared in one place per library, and offbeat copes if they are missing."""

import re
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import offbeat
from offbeat.methods import LocalSGD
from offbeat.tensors.conv_pool import are_plain
from offbeat.util import torch_private
from offbeat.util.private_names import Library, MissingName
from offbeat.util.torch_private import DISPATCHER_NAMES, TORCH


def test_installed_pytorch_has_every_declared_private_name():
    assert TORCH.missing() == []


def test_no_other_module_imports_or_spells_private_names():
    imports = r"^\s*from torch(\S*\._\w+\S* import|\S* import .*\b_\w)"
    own = {"_values", "_iterator", "_scale", "_timeout", "_devices", "_pre_forward", "_enable"}
    own |= {each.name for each in DISPATCHER_NAMES}  # `thread_kernels` checks these before use.
    names = {each.name for each in TORCH.names if each.name.startswith("_")} - own
    private = re.compile(rf"{imports}|[.\"]({'|'.join(names)})\b", re.M)
    sources = Path(offbeat.__file__).parent.rglob("*.py")
    users = [path.name for path in sources if private.search(path.read_text("utf-8"))]
    assert users == ["torch_private.py"]


def test_a_declared_name_is_found_on_the_class_or_its_instances():
    library, owner = Library("torch", "2.6 to 2.7"), "torch.amp:GradScaler"
    _, scale, gone = library.declare(owner, "_maybe_opt_step", "_scale", "_scal")
    absent = library.declare("torch.nowhere", "_a") + library.declare("torch._C", "_b")
    assert library.missing() == [gone, *absent]
    assert scale.of(torch.GradScaler("cpu")) is None
    message = r"GradScaler\._scal, which torch 2\.\S+ lacks; install torch 2\.6 to 2\.7"
    for fail in (library.require_all, lambda: gone.of(torch.GradScaler("cpu"))):
        with pytest.raises(MissingName, match=message):
            fail()


@pytest.mark.linux
def test_distribute_fails_at_start_if_a_required_private_name_is_missing(monkeypatch):
    model = nn.Linear(1, 1)
    monkeypatch.setitem(vars(torch_private.STEP_UNSCALES_GRADIENTS), "name", "_renamed")
    with pytest.raises(MissingName, match=r"GradScaler\._renamed"):
        offbeat.distribute(model, torch.optim.SGD(model.parameters()), method=LocalSGD())


def test_missing_private_name_disables_fast_path_or_raises_clear_error(monkeypatch):
    optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))], lr=0.1)
    assert not torch_private.has_step_hooks(optimizer)
    assert are_plain(torch.ones(1))
    monkeypatch.delattr("torch._C._is_tracing")
    monkeypatch.delattr("torch.distributed.utils._to_kwargs")
    monkeypatch.delattr(sys.modules["torch.optim.optimizer"], "_global_optimizer_pre_hooks")
    reloaded = {"__package__": torch_private.__package__}
    exec(Path(torch_private.__file__).read_text("utf-8"), reloaded)
    assert len(reloaded["TORCH"].missing()) == 3
    assert reloaded["has_step_hooks"](optimizer)
    assert not reloaded["are_unintercepted"](torch.ones(1))
    with pytest.raises(RuntimeError, match=r"needs torch\.distributed\.utils\._to_kwargs, which"):
        reloaded["to_kwargs"]()
