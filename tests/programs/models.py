"""The model, data and loss of a program."""

from argparse import Namespace
from collections import OrderedDict
from contextlib import contextmanager
from functools import partial

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, Subset, TensorDataset, default_collate

from offbeat.problems import Split

from .traits import TOKEN_MODELS

FLOAT_TARGETS = ("mse", "bce", "sum")
SECRET = "made-up-for-these-programs"


@contextmanager
def setting(get, put, value):
    before = get()
    put(value)
    try:
        yield
    finally:
        put(before)


default_dtype = partial(setting, torch.get_default_dtype, torch.set_default_dtype)


def _layers(kind):
    """Return the first layer, the body and the number of features."""
    if kind in TOKEN_MODELS:
        first = nn.Embedding(12, 8, padding_idx=0, sparse=kind == "sparse")
        if kind == "gru":
            return first, nn.GRU(8, 8, batch_first=True), 8
        if kind == "transformer":
            return first, nn.TransformerEncoderLayer(8, 2, 8, dropout=0.0, batch_first=True), 8
        if kind == "tied":
            body = nn.Linear(8, 12, bias=False)
            body.weight = first.weight
            return first, body, 12
        return first, nn.Tanh(), 8
    if kind.startswith("cnn"):
        norm = [nn.BatchNorm2d(2)] if kind == "cnn_bn" else []
        return nn.Conv2d(1, 2, 3), nn.Sequential(*norm, nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()), 8
    if kind == "masked":  # Its last input is -inf.
        return nn.Sequential(nn.Softmax(1), nn.Linear(6, 8)), nn.Sequential(nn.Tanh()), 8
    middle = {"bn": nn.BatchNorm1d(8), "dropout": nn.Dropout(0.2), "layer_norm": nn.LayerNorm(8)}
    layers = [middle[kind]] if kind in middle else []
    return nn.Linear(6, 8), nn.Sequential(*layers, nn.Tanh()), 8


class TimeFirst(nn.Module):
    """Turns logits (B, classes) into a time-major sequence (2, B, classes)."""

    def forward(self, logits):
        return torch.stack([logits, logits / 2])


class Rounded(nn.Module):
    """Returns what a last layer under autocast would."""

    def forward(self, logits):
        return logits.bfloat16()


class ReadsStorage(nn.Module):
    """Depends on where its parameter lies in its storage."""

    def __init__(self, kind):
        super().__init__()
        self.kind = kind
        self.weight = nn.Parameter(0.5 + torch.rand(3, 2))

    def forward(self, logits):
        if self.kind == "strided":
            return logits * self.weight.as_strided((3,), (1,), storage_offset=0)
        pairs = self.weight.to(torch.promote_types(logits.dtype, torch.float32))
        return logits * torch.view_as_complex(pairs).abs().to(logits.dtype)


class FadeIn(nn.Module):
    """Scales its input by a step counter, or by what it keeps of its earlier inputs."""

    def __init__(self, kind):
        super().__init__()
        self.kind, self.step = kind, 0
        self.history, self.total = [], torch.zeros((), dtype=torch.float64)

    def forward(self, x):
        if self.kind == "counter":
            self.step += self.training
        elif self.training:
            self.history.append(x.detach().double().tanh().square().mean())
            self.total += self.history[-1]
        return x * (0.5 + min(1.0, (self.step + len(self.history) + float(self.total)) / 8))


class WarmUp:
    """A loss that counts its gradients. It is the plain loss in an evaluation."""

    def __init__(self, loss):
        self.loss, self.step = loss, 0

    def __call__(self, outputs, targets):
        if not outputs.requires_grad:
            return self.loss(outputs, targets)
        self.step += 1
        return self.loss(outputs, targets) * min(1.0, self.step / 6)


class ExtraState(nn.Identity):
    """Adds a tensor or a dict to the `state_dict`. A run cannot save the dict."""

    def __init__(self, kind):
        super().__init__()
        self.kind = kind

    def get_extra_state(self):
        return torch.arange(2) if self.kind == "tensor" else {"version": 1}

    def set_extra_state(self, state):
        assert repr(state) == repr(self.get_extra_state()), "extra state: differs"


class Net(nn.Module):
    def __init__(self, program):
        super().__init__()
        self.kind = program.model
        self.first, self.body, features = _layers(self.kind)
        self.head = nn.Linear(features, 3)
        if program.state in ("counter", "history"):
            self.head = nn.Sequential(OrderedDict(linear=self.head, fade=FadeIn(program.state)))
        self.last = TimeFirst() if program.outputs == "time_first" else nn.Identity()
        if program.extra in ("strided", "pairs"):
            self.last = nn.Sequential(ReadsStorage(program.extra), self.last)
        if program.extra == "frozen":
            self.first.requires_grad_(False)
        if program.extra == "unused":
            self.other_head = nn.Linear(8, 2)

    def forward(self, x):
        options = {"src_key_padding_mask": x == 0} if self.kind == "transformer" else {}
        features = self.body(self.first(x), **options)
        if self.kind == "gru":
            features = features[0]
        if self.kind in TOKEN_MODELS:  # The mean over real tokens, so that padding has no effect.
            mask = (x != 0).unsqueeze(-1)
            features = (features * mask).sum(1) / mask.sum(1)
        return self.last(self.head(features))


def make_model(program, backbone=None, args=None):
    """Return a new model. A `backbone` replaces its first layer, and `args` is only saved."""
    is_seeded = program.weights is not None
    with default_dtype(torch.float32), torch.random.fork_rng(devices=[], enabled=is_seeded):
        if is_seeded:
            torch.default_generator.manual_seed(program.weights)
        model = Net(program).to(getattr(torch, program.dtype))
    if program.nudge:
        for parameter in model.parameters():
            generator = torch.Generator().manual_seed(program.nudge)
            signs = torch.randint(-1, 2, parameter.shape, generator=generator).to(parameter.dtype)
            parameter.data *= 1 + torch.finfo(parameter.dtype).eps * signs
    if backbone is not None:
        model.first = backbone
    if program.extra == "sequential" and program.model not in TOKEN_MODELS:
        last = [model.last] if program.outputs == "time_first" else []
        model = nn.Sequential(model.first, *model.body, model.head, *last)  # It has fast paths.
    if program.extra_state:
        model.add_module("extra_state", ExtraState(program.extra_state))
    return model.train(program.factory != "eval_mode")


def _with_new_head(instance, program):
    """Replace a layer of the one instance, as after loading a pretrained model."""
    if isinstance(instance, Net):
        instance.head = make_model(program).head
    return instance


def make_factory(program):
    """Return the model factory, and the module that the user keeps, if there is one."""
    fixed = program.but(weights=program.weights or 0)
    if program.factory == "same_instance":
        instance = make_model(fixed)
        if program.new_head:
            return partial(_with_new_head, instance, fixed.but(weights=fixed.weights + 1)), instance
        return lambda: instance, instance
    if program.factory == "loaded_backbone":
        backbone = make_model(fixed.but(extra="frozen")).first
        return partial(make_model, program, backbone), backbone
    if program.factory == "closure":
        return lambda: make_model(program), None
    if program.credential:
        return partial(make_model, program, args=Namespace(**{program.credential: SECRET})), None
    return partial(make_model, program), None


def tensors(program, split):
    """Return the inputs and targets of "train" or "test"."""
    count = program.size if split == "train" else program.test_size
    generator = torch.Generator().manual_seed(2 * program.data_seed + (split == "train"))
    labels, dtype = torch.arange(count) % 3, getattr(torch, program.dtype)
    if program.model in TOKEN_MODELS:
        tokens = torch.randint(1, 8, (count, 5), generator=generator) + 2 * labels[:, None]
        inputs = tokens * (torch.arange(5) < torch.randint(2, 6, (count, 1), generator=generator))
    else:
        shape = (1, 6, 6) if program.model.startswith("cnn") else (6,)
        noise = torch.randn(count, *shape, generator=generator, dtype=torch.float32)
        inputs = (noise + labels.view(count, *[1] * len(shape)) - 1).to(dtype)
    if program.model == "masked":
        inputs[:, -1] = -torch.inf
    ignored = {"ignore": 3, "mostly_ignore": count * 4 // 5}.get(program.loss, 0)
    labels[torch.randperm(count, generator=generator)[:ignored]] = -100
    return inputs, F.one_hot(labels).to(dtype) if program.loss in FLOAT_TARGETS else labels


class Rows(Dataset):
    def __init__(self, inputs, targets, form):
        self.inputs, self.targets, self.form = inputs, targets, form

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        x, y = self.inputs[index], self.targets[index]
        if self.form == "dicts":
            return {"x": x, "labels": y}
        is_padded_later = self.form == "collate" and not x.is_floating_point()
        return x[x != 0] if is_padded_later else x, y


def pad(rows):
    inputs, targets = zip(*rows, strict=True)
    return nn.utils.rnn.pad_sequence(list(inputs), batch_first=True), default_collate(targets)


def dataset(program, split):
    inputs, targets = tensors(program, split)
    if program.data == "tensors":
        return TensorDataset(inputs, targets)
    if program.data == "split":
        return Split(inputs, targets)
    if program.data == "subset":
        reversed_twice = (torch.cat([each, each]).flip(0) for each in (inputs, targets))
        return Subset(TensorDataset(*reversed_twice), range(len(targets) - 1, -1, -1))
    return Rows(inputs, targets, program.data)


def add_noise(inputs, targets):
    if torch.is_tensor(inputs) and inputs.is_floating_point():
        inputs = inputs + 0.1 * torch.randn_like(inputs)
    return inputs, targets


def ridge(model):
    return 0.01 * sum(p.square().sum() for p in model.parameters() if p.ndim > 1)


def _mean_over_time(loss, outputs, targets):
    return sum(loss(step, targets) for step in outputs) / len(outputs)


def _summed(outputs, targets):
    return F.mse_loss(outputs, targets, reduction="sum") / 16


def spread(outputs, targets):
    """A metric that is no mean over the samples."""
    return outputs.double().std()


def loss_of(program):
    class_weights = torch.tensor([0.3, 1, 2], dtype=getattr(torch, program.dtype))
    losses = {
        "weights": nn.CrossEntropyLoss(class_weights),
        "smooth": partial(F.cross_entropy, label_smoothing=0.1),
        "mse": F.mse_loss,
        "sum": _summed,
        "bce": nn.BCEWithLogitsLoss(),
    }
    loss = losses.get(program.loss, F.cross_entropy)
    loss = partial(_mean_over_time, loss) if program.outputs == "time_first" else loss
    return WarmUp(loss) if program.state == "loss" else loss
