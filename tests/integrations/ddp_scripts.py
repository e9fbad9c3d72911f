"""Training scripts for plain DDP, as functions. Each returns the modules that it trained."""

import copy
import functools
import pickle

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.optim import SGD

from tests.support.releases import stored_file

DDP = nn.parallel.DistributedDataParallel
STEPS = 4


def mlp(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6))


def loss(model, step):
    inputs = torch.randn(4, 6, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    return F.mse_loss(model(inputs), inputs)


def train(model, *optimizers, steps=range(STEPS)):
    for step in steps:
        loss(model, step).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return model


def scheduled():
    model = mlp()
    optimizer = SGD(model.parameters(), 0.1, momentum=0.5)
    scheduler, wrapped = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5), DDP(model)
    for step in range(STEPS):
        train(wrapped, optimizer, steps=[step])
        scheduler.step()
    assert isinstance(optimizer, SGD)
    assert b"offbeat.integrations" not in pickle.dumps(copy.deepcopy(optimizer))
    return model


def overflows_on_one_rank():
    model, scaler = DDP(mlp()), torch.amp.GradScaler("cpu", init_scale=64.0)
    optimizer = SGD(model.parameters(), 0.1, fused=True)
    for step in range(STEPS + 1):
        factor = torch.inf if (step, dist.get_rank()) == (1, 1) else 1
        scaler.scale(loss(model, step) * factor).backward()
        if step % 2:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert scaler.get_scale() == 32
    return model


def compiled():
    inside = DDP(torch.compile(mlp(), backend="eager"))
    outside = torch.compile(DDP(mlp(1)), backend="eager")
    return train(models := nn.Sequential(inside, outside), SGD(models.parameters(), 0.1))


def accelerated():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    plain = SGD((model := mlp()).parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(plain, 0.9)
    model, optimizer, scheduler = accelerator.prepare(model, plain, scheduler)
    for step in range(2 * STEPS + 2):
        with accelerator.accumulate(model):
            factor = torch.inf if (step, dist.get_rank()) == (3, 0) else 1
            accelerator.backward(loss(model, step) * factor)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    return model


def two_models_with_an_optimizer_each():
    models = nn.Sequential(DDP(mlp()), DDP(mlp(1)))
    optimizers = [SGD(model.parameters(), 0.1) for model in models]
    for step in range(STEPS):
        for turn in (1, 0):  # As in a GAN, each is frozen while the other one trains.
            models[1 - turn].requires_grad_(False)
            models[turn].requires_grad_(True)
            train(models, optimizers[turn], steps=[step])
    return models


def two_models_with_one_optimizer():
    models = nn.Sequential(DDP(mlp()), DDP(mlp(1)))
    return train(models, SGD(models.parameters(), 0.1))


def one_model_with_two_optimizers():
    model = mlp()
    return train(DDP(model), SGD(model[0].parameters(), 0.1), SGD(model[2].parameters(), 0.2))


def a_dry_run_and_a_second_phase():
    model = DDP(mlp())
    loss(model, 0).backward()
    model.zero_grad()
    first, second = SGD(model.parameters(), 0.1), SGD(model.parameters(), 0.2, momentum=0.5)
    return train(train(model, first), second)


class Wrapper(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, {})
        self.inner = inner

    @torch.no_grad()
    def step(self, closure):
        torch.enable_grad()(closure)()
        self.inner.step()


def closures(wrap=lambda optimizer: optimizer):
    def closure(step):
        (value := loss(model, step)).backward()
        dist.all_reduce(value.detach())  # A metric, which is not the optimizer's collective.

    model = DDP(mlp())
    optimizer = wrap(SGD(model.parameters(), 0.1))
    for step in range(STEPS):
        optimizer.zero_grad()
        optimizer.step(functools.partial(closure, step))
    return model


def closures_of_a_wrapper():
    return closures(Wrapper)


def uneven_inputs():
    model = DDP(mlp())
    optimizer = SGD(model.parameters(), 0.1)
    for context in (model.join, lambda: Join([model])):
        with context():
            train(model, optimizer, steps=range(STEPS - 2 * dist.get_rank()))
        dist.barrier()
    return model


def distributed_checkpoint_first():
    model = DDP(mlp())
    optimizer = SGD(model.parameters(), 0.1, momentum=0.5)
    weights, state = get_state_dict(model, optimizer)
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=state)
    return train(model, optimizer)


def a_forward_pass_before_the_optimizer():
    loss(model := DDP(mlp()), 0)
    return train(model, SGD(model.parameters(), 0.1))


def weights_loaded_on_rank_0():
    model = mlp()
    if dist.get_rank() == 0:
        model.load_state_dict(mlp(1).state_dict())
    return train(DDP(model), SGD(model.parameters(), 0.1))


TRAINING = (
    scheduled,
    overflows_on_one_rank,
    compiled,
    accelerated,
    two_models_with_an_optimizer_each,
    two_models_with_one_optimizer,
    one_model_with_two_optimizers,
    a_dry_run_and_a_second_phase,
    closures,
    closures_of_a_wrapper,
    uneven_inputs,
    distributed_checkpoint_first,
    a_forward_pass_before_the_optimizer,
    weights_loaded_on_rank_0,
)


def batch_norm(average=False):
    """Return this rank's statistics after each epoch. With `average`, average them as timm does."""
    model, seen = DDP(nn.Sequential(nn.BatchNorm1d(6), mlp())), []
    optimizer, norm = SGD(model.parameters(), 0.1), model.module[0]
    for epoch in range(3):
        train(model, optimizer, steps=range(2 * epoch, 2 * epoch + 2))
        if average and epoch < 2:
            for statistic in (norm.running_mean, norm.running_var):
                dist.all_reduce(statistic)
                statistic /= 2
        if epoch == 1:
            with torch.no_grad():
                loss(model.eval(), 0)
            model.train()
        seen.append(torch.cat([norm.running_mean, norm.running_var]))
    return [*seen, norm.running_mean]  # The last one is read after the job has ended.


def averaged_batch_norm():
    return batch_norm(average=True)


def checkpoint():
    optimizer = torch.optim.AdamW((model := DDP(mlp())).parameters(), 0.01)
    train(model, optimizer)
    saved = optimizer.state_dict()
    return [*saved], saved["state"], saved["param_groups"][0]["params"]


def resumed(dry_run=False):
    """Resume from a file that release 0.3.0 wrote with AllReduceSGD, after `checkpoint`'s steps."""
    optimizer = torch.optim.AdamW((model := DDP(mlp(1))).parameters(), 0.5)
    if dry_run:
        loss(model, 0).backward()
        optimizer.zero_grad()
    saved = torch.load(stored_file("0.3.0", "launched-all-reduce.pt"))
    model.module.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return train(model, optimizer, steps=range(STEPS, 2 * STEPS))


def uninterrupted():
    model = DDP(mlp())
    return train(model, torch.optim.AdamW(model.parameters(), 0.01), steps=range(2 * STEPS))


def no_wrapper():
    train(model := mlp(), SGD(model.parameters(), 0.1))


def no_optimizer():
    model = DDP(mlp())
    for step in range(STEPS):
        loss(model, step).backward()
        for parameter in model.parameters():
            parameter.data -= 0.1 * parameter.grad


def a_parameter_outside():
    train(model := DDP(mlp()), SGD([*model.parameters(), nn.Parameter(torch.ones(3))], 0.1))


def alternating_optimizers():
    train(model := DDP(mlp()), SGD(model.parameters(), 0.1), SGD(model.parameters(), 0.2))


def sharded_optimizer():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DDP(mlp())
    return train(model, ZeroRedundancyOptimizer(model.parameters(), SGD, lr=0.1, momentum=0.5))


class SplitSGD(torch.optim.Optimizer):
    """Each rank computes some of the updates, as in distributed Muon."""

    def total(self, update):
        dist.all_reduce(update)
        return update

    @torch.no_grad()
    def step(self):
        for index, parameter in enumerate(self.param_groups[0]["params"]):
            parameter -= 0.1 * self.total(parameter.grad * (index % 2 == dist.get_rank()))


class FunctionalSGD(SplitSGD):
    def total(self, update):
        return functional.all_reduce(update, "sum", dist.group.WORLD)


def split_update(kind=SplitSGD):
    return train(model := DDP(mlp()), kind(model.parameters(), {"lr": 0.1}))


def functional_update():
    split_update(FunctionalSGD)


def prepare_optimizer(optimizer):
    """Load state on rank 0, under the name of the Accelerate function that only moves state."""
    if dist.get_rank() == 0:
        optimizer.load_state_dict(optimizer.state_dict())
    return optimizer


def resumed_on_one_rank(prepare=lambda optimizer: optimizer):
    optimizer = prepare(SGD((model := DDP(mlp())).parameters(), 0.1))
    train(model, prepare_optimizer(optimizer))


def accelerated_and_resumed_on_one_rank():
    from accelerate import Accelerator

    resumed_on_one_rank(Accelerator(cpu=True).prepare)


def averaging_optimizer():
    """This optimizer never calls `Optimizer.__init__`."""
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    inner = SGD((model := DDP(mlp())).parameters(), 0.1)
    train(model, PostLocalSGDOptimizer(inner, PeriodicModelAverager(2)))


def a_subgroup():
    model = DDP(mlp(), process_group=dist.new_subgroups(1)[0])
    return train(model, SGD(model.parameters(), 0.1))


def throwing_join():
    with DDP(mlp()).join(throw_on_early_termination=True):
        raise AssertionError("training has begun")


REFUSED = {
    throwing_join: "throw_on_early_termination=False",
    no_wrapper: "SGD takes a step, but the script has created no DistributedDataParallel",
    no_optimizer: "they would train with plain DDP",
    a_parameter_outside: r"parameter of shape \(3,\) outside the DDP wrappers",
    alternating_optimizers: "alternates with another optimizer",
    sharded_optimizer: "ZeroRedundancyOptimizer needs the same gradient",
    split_update: r"SplitSGD needs the same .* all_reduce in step\(\), at .*ddp_scripts.py:\d+",
    averaging_optimizer: "PostLocalSGDOptimizer needs the same gradient",
    functional_update: "FunctionalSGD needs the same gradient",
    resumed_on_one_rank: "rank 0 loaded optimizer state, but rank 1 did not",
    accelerated_and_resumed_on_one_rank: "only some ranks loaded a checkpoint",
    a_subgroup: "process group has 1 of the 2 ranks",
}


def lightning_gradients(*, manual, steps=3, **strategy):
    """Return the gradients that this rank steps with. Its own is 1 on rank 0 and 3 on rank 1."""
    import lightning
    from lightning.pytorch.strategies import DDPStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.automatic_optimization, self.weight = not manual, nn.Parameter(torch.zeros(()))

        def training_step(self, batch):
            loss = self.weight * (1 + 2 * self.global_rank)
            if not manual:
                self.log("loss", loss, sync_dist=True)
                return loss
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            return self.optimizers().step()

        def on_before_optimizer_step(self, optimizer):
            seen.append(self.weight.grad.item())

        def configure_optimizers(self):
            return SGD(self.parameters(), 0.1)

    seen, quiet = [], ("enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=DDPStrategy(**strategy),
        max_epochs=1,
        logger=False,
        **dict.fromkeys(quiet, False),
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(torch.zeros(2 * steps)))
    return seen
