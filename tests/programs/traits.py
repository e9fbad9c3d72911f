"""The traits of a user's program. The first value of each is the simplest."""

import random
from functools import partial
from types import SimpleNamespace

import torch
from torch import optim

import offbeat
from offbeat import compression, problems, schedule, topology


def groups_by_position(parameters, lr):
    first, *rest = parameters
    slower = {"params": [first], "lr": lr / 2, "weight_decay": 0.1}
    return optim.SGD([slower, {"params": rest}], lr=lr, momentum=0.5)


def two_optimizers(parameters, lr):
    parameters = list(parameters)
    sgd = optim.SGD(parameters[::2], lr=lr, momentum=0.9)
    if len(parameters) == 1:  # A server's shard.
        return sgd
    return [sgd, optim.Adam(parameters[1::2], lr=lr / 10, eps=1e-4)]


class SlowerFirst(optim.SGD):
    def __init__(self, parameters, lr=0.01):
        first, *rest = parameters
        super().__init__([{"params": [first], "lr": lr / 2}, {"params": rest}], lr=lr)


class InnerAdam(optim.Optimizer):
    def __init__(self, parameters, lr=0.01):
        super().__init__(parameters, {"lr": lr})
        self.adam = optim.Adam(self.param_groups, eps=1e-4)

    def step(self):
        self.adam.step()


def numbered_groups(parameters, lr):
    return optim.SGD([{"params": [p], "index": i} for i, p in enumerate(parameters)], lr=lr)


def pruning(state):
    for parameter in state.model(state.parameters).parameters():
        parameter.detach().zero_()


def norm_with_a_draw(state):
    torch.rand(1)
    return {"norm": state.parameters.float().norm()}


OPTIMIZER_CLASSES = {
    "sgd": partial(optim.SGD, lr=0.03),
    "momentum": partial(optim.SGD, lr=0.01, momentum=0.9),
    "nesterov": partial(optim.SGD, lr=0.01, momentum=0.9, nesterov=True),
    "decay": partial(optim.SGD, lr=0.03, weight_decay=0.1),
    "adam": partial(optim.Adam, lr=0.003, eps=1e-4),
    "adamw": partial(optim.AdamW, lr=0.003, eps=1e-4, weight_decay=0.3, amsgrad=True),
    "adagrad": partial(optim.Adagrad, lr=0.01, eps=1e-4),
    "rmsprop": partial(optim.RMSprop, lr=0.001, eps=1e-4, momentum=0.5),
    "lars": partial(offbeat.optim.LARS, lr=0.03),
    "lamb": partial(offbeat.optim.LAMB, lr=0.003),
}
OPTIMIZER_FUNCTIONS = {
    "groups": partial(groups_by_position, lr=0.03),
    "two": partial(two_optimizers, lr=0.01),
    "class_with_groups": partial(SlowerFirst, lr=0.03),
    "inner": partial(InnerAdam, lr=0.003),
    "numbered": partial(numbered_groups, lr=0.03),
}
OPTIMIZERS = OPTIMIZER_CLASSES | OPTIMIZER_FUNCTIONS

STEP_LR = partial(optim.lr_scheduler.StepLR, step_size=2, gamma=0.5)
OWN_SCHEDULES = {
    "constant": schedule.Constant(),
    "warmup": schedule.Constant(warmup_epochs=0.5),
    "cosine": schedule.Cosine(warmup_epochs=0.2, total=400),
    "linear": schedule.Polynomial(epochs=5),
    "steps": schedule.Steps(epochs=(0.5, 2)),
}
SCHEDULES = OWN_SCHEDULES | {
    "torch_step": schedule.TorchSchedule(STEP_LR, every="step"),
    "torch_epoch": schedule.TorchSchedule(STEP_LR, every="epoch"),
}
CLUSTERS = {
    "default": {},
    "equal": {"compute": offbeat.cluster.Constant()},
    "slow_worker": {"slow": {0: 3.0}},
    "slow_link": {"latency": 0.02, "bandwidth": 1e5},
    "erratic": {"compute": offbeat.cluster.Exponential()},
    "messages": {"collectives": "messages"},
    "slowdown": {"faults": (offbeat.Fault(kind="slow", rank=0, at=0.02, factor=4.0),)},
    "overlap": {"backward": 0.6, "bandwidth": 1e5},
}
PARTITIONS = {
    "iid": problems.IID(),
    "all": problems.AllData(),
    "dirichlet": problems.Dirichlet(alpha=2.0),
    "label": problems.ByLabel(classes_per_worker=3),
    "reshuffled": problems.IID(reshuffle=True),
    "balanced": problems.Dirichlet(alpha=0.5, balanced=True),
}
TRACKS = {
    "none": (),
    "workers": ("workers",),
    "lr": ("lr", "gradient_norm"),
    "own": (norm_with_a_draw,),
    "pruning": (pruning,),
}

CHOICE_FIELDS = {
    "returns": ["parameters", "gradient"],
    "outer_optimizer": ["sgd", "adam"],
    "buffers": ["reset", "keep"],
    "reduction": ["mean", "sum"],
    "fetch": ["overlap", "wait"],
    "variant": ["classical", "nesterov"],
    "pattern": ["consecutive", "strided"],
}
METHOD_FIELDS = CHOICE_FIELDS | {
    "servers": [1, 1, 2],
    "colocated": [False, False, True],
    "local_steps": [2, 3, 4],
    "period": [2, 4],
    "block_steps": [2],
    "switch": [2],
    "start": [3],
    "fetch_every": [1, 2],
    "push_every": [1, 3],
    "blocking": [True, False],
    "bound": [1, 3],
    "stop_outdated": [False, True],
    "delay_threshold": [2, 16],
    "local_accumulation": [1, 2],
    "error_feedback": [True, False],
    "k": [8],
    "block": [16],
    "fraction": [0.5, 1.0],
    "overlap": [0, 1],
    "outer_warmup": [0, 1],
    "min_workers": [None, None, None, 1],
    "local_epochs": [None, None, 1],
    "compressor": [
        compression.Identity(),
        compression.Half(),
        compression.TopK(fraction=0.3),
        compression.RandomK(fraction=0.3),
        compression.QSGD(),
        compression.Sign(),
    ],
    "topology": [
        topology.Ring(),
        topology.Complete(),
        topology.Line(),
        topology.Star(),
        topology.OnePeerExponential(),
        topology.RandomMatching(),
    ],
}
"""Values for those fields that a method has. Periods are short, since the runs are."""

TOKEN_MODELS = ["embedding", "sparse", "gru", "transformer", "tied"]
CHANGES = ["annealed", "annealed_tensor", "late_term", "layer_drop", "hook_and_lambda", "dropped"]
CHANGES += ["edited_model"]
TRAITS = {
    # The model
    "model": ["mlp", "cnn", "cnn_bn", "bn", "dropout", "layer_norm", "masked", *TOKEN_MODELS],
    "extra": [None, "sequential", "sequential", "frozen", "unused", "strided", "pairs"],
    "outputs": ["batch_first"] * 3 + ["time_first"],
    "dtype": ["float32"] * 5 + ["float64", "float64", "bfloat16"],
    "autocast": [False] * 3 + [True],  # In the last layer, for the relation `autocast`.
    "extra_state": [None] * 8 + ["tensor", "dict"],
    "factory": ["partial", "partial", "closure", "eval_mode", "same_instance", "loaded_backbone"],
    "new_head": [False, True],  # For the factory "same_instance".
    "state": [None] * 5 + ["counter", "history", "loss"],
    "change": [None] * 5 + CHANGES,
    # The data and the loss
    "data": ["tensors", "split", "subset", "dataset", "dicts", "collate", "preload"],
    "size": [96, 101, 75],
    "test_size": [23, 61],  # The second is evaluated in larger batches.
    "batch": [4, 5, 7],
    "micro_batch": [None] * 5 + [4],  # Batch norm then never gets a pass of one sample.
    "data_seed": [0, 1],
    "validation": [0, 0.1, None, 1 / 3],  # A third of 75 leaves a last batch of one at size 4.
    "groups": [None, None, "small"],
    "augment": [False, False, False, True],
    "penalty": [False, False, False, True],
    "loss": ["ce", "ce", "weights", "ignore", "mostly_ignore", "smooth", "mse", "bce", "sum"],
    "metric": [False, True],
    # The optimizer and the method
    "optimizer": [*OPTIMIZERS, *OPTIMIZER_FUNCTIONS],
    "schedule": list(SCHEDULES),
    "clip": [None, None, None, "each", "mean"],
    "method": ["AllReduceSGD", *offbeat.methods.METHODS],
    "fields": list(range(50)),  # The seed of the method's fields. With 0, they are the simplest.
    "subclass": [None] * 5 + ["plain", "annotated", "decorated", "dataclass"],  # Sets the fields.
    "typo": [False, True],  # In a choice, if the method has one.
    "like_a_loop": ["AllReduceSGD", "RingAllReduceSGD", "SyncSGD", "SyncSGD on two servers"],
    "evaluator": ["auto"] * 4 + ["vmap", "pool"],  # Of `like_a_loop`.
    # The run
    "partition": ["iid"] * 3 + list(PARTITIONS),
    "workers": [2, 1, 3, 4, 4, 5, 6, 8, 9],
    "cluster": list(CLUSTERS),
    "delay": [0, 0, 0, 0, 2],
    "budget": ["samples", "epochs", "seconds", "train_loss"],
    "full_batch": [False] * 9 + [True],
    "track": ["none", *TRACKS],
    "seed": [0, 1, 2],
    "credential": [None, None, "wandb_key", "HUB_TOKEN", "dbPassword"],  # In its `args`.
    "callback": [None, "annealing", "meter", "stopping"],  # These two are for `continuing.py`.
    "mishap": [None, "kill", "training_mode", "closure", "negative_rate", "bad_batch"],
    "caller": ["generators", "no_grad", "inference_mode", "autocast", "float64", "threads"],
}
FAST_TRAITS = {
    "state": [None],
    "model": ["mlp", "cnn", "bn", "layer_norm", "embedding", "tied"],
    "dtype": ["float32", "float64"],
    "data": ["tensors", "split", "subset", "preload"],
    "optimizer": list(OPTIMIZER_CLASSES),
    "schedule": list(OWN_SCHEDULES),
    "clip": [None],
    "workers": [4, 6, 8, 9],
    "budget": ["samples", "epochs", "seconds"],
    "full_batch": [False],
    "micro_batch": [None],
    "track": ["none"],
}
"""Every third program keeps to these. Otherwise, few would use batched gradients or replicas."""


class Program(SimpleNamespace):
    """One value of each trait, and the `number` that it was drawn with."""

    weights = None
    """A seed that fixes the initial weights."""
    nudge = 0
    """If not 0, the seed with which each initial weight moves by about one rounding error."""
    is_changing = False
    """Whether its trait `change` applies."""

    def but(self, **changes):
        return Program(**vars(self) | changes)


def draw(number):
    """Return a program. Each trait has its own generator, so a new one changes no other."""
    traits = TRAITS | FAST_TRAITS if number % 3 == 0 else TRAITS
    drawn = {name: random.Random(f"{name} {number}").choice(traits[name]) for name in traits}
    program = Program(number=number, **drawn)
    return program.but(workers=1) if program.method == "SGD" else program
