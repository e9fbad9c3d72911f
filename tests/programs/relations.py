"""What must hold for every program. Each relation takes a program, its run and an empty folder."""

import dataclasses
import random
import signal
from contextlib import suppress
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

import offbeat
from offbeat.methods import METHODS, SGD, SyncSGD
from offbeat.problems import IID, Split, evaluate_model, shard
from offbeat.schedule import TorchSchedule

from . import calls, models
from .calls import Rebuildable, arguments, callers_state, simulate
from .changes import Change, traced_at_once
from .comparisons import assert_close, assert_close_runs, assert_same, epsilon
from .continuing import continued, mishap, same_objects
from .traits import OPTIMIZERS, SCHEDULES, STEP_LR, TRAITS


def plain(program, run, folder):
    """Fast paths change only the rounding."""
    assert_close_runs(program, run, simulate(program, plain=True, evaluator="serial"))


def live(program, run, folder):
    """A loop over a live simulation ends with the same run, whatever it does."""
    simulation = offbeat.LiveSimulation(**arguments(program))
    with callers_state(program):
        for step, _ in enumerate(simulation):
            torch.rand(1)
            if step == 2:
                simulation.evaluate(simulation.parameters)
                simulation.result()
    assert_same(run, simulation.result())


def resumed(program, run, folder):
    """A run that is interrupted and resumed is the same, and keeps no unfinished state."""
    rows = []

    def interrupt(row):
        rows.append(row)
        if len(rows) == 2:
            signal.raise_signal(signal.SIGINT)

    # A background job ignores Ctrl-C, and would then test nothing.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        simulate(program, directory=folder, checkpoint=1000, progress=interrupt)
    assert_same(run, simulate(program, directory=folder, checkpoint=1000, resume=True))
    assert not (folder / "earlier").exists()


def swept(program, run, folder):
    """A cell of a sweep, which may be a replica, differs only in rounding."""
    assert_close_runs(program, run, calls.sweep(program, folder))


def observed(program, run, folder):
    """Evaluations and tracking do not affect training."""
    if program.budget == "train_loss":
        return  # The evaluations decide where it stops.
    tracking = program.but(track="own" if program.track == "workers" else "workers")
    other = simulate(tracking, evaluate_every=29, progress=lambda row: None)
    columns = ["samples", "steps", "seconds", "bytes", "loss", "accuracy", "train_loss"]
    assert_same(run, other, slice(-1, None), columns)


def saved(program, run, folder):
    """A saved run loads whole, and its saved settings repeat it."""
    run.save(folder / "tensors")
    files = (path.read_bytes() for path in folder.rglob("*") if path.is_file())
    assert not any(models.SECRET.encode() in file for file in files), "credential: saved"
    assert_same(run, offbeat.load_run(folder / "tensors"))
    run = simulate(program, problem=Rebuildable.of(program), directory=folder / "class")
    loaded = offbeat.load_run(folder / "class")
    assert_same(run, loaded)
    inputs, _ = models.tensors(program, "test")
    assert torch.equal(run.model()(inputs), loaded.model()(inputs)), "model: differs"
    assert_same(run, offbeat.simulate(loaded.experiment))


def reported(program, run, folder):
    """The last row has the metrics that plain PyTorch finds for the final model."""
    (inputs, targets), last = models.tensors(program, "test"), run.metrics[-1]
    with torch.no_grad():
        outputs = run.model()(inputs)
    loss = float(models.loss_of(program)(outputs, targets))
    if program.loss == "sum":  # A loop takes the mean over its batches.
        batches = zip(outputs.split(program.batch, -2), targets.split(program.batch), strict=True)
        total = sum(float(models.loss_of(program)(o, t)) * len(t) for o, t in batches)
        loss = total / len(targets)
    tolerance = 3 * epsilon(program) if program.dtype == "bfloat16" else 1e-5
    assert abs(loss - last.loss) <= tolerance * max(1, loss), f"loss: {last.loss}, not {loss}"
    if program.metric:
        spread = float(models.spread(outputs, targets))
        assert abs(spread - last["spread"]) <= tolerance * max(1, spread), "spread: differs"
    if outputs.ndim == 2 and targets.ndim == 1 and program.dtype != "bfloat16":
        accuracy = float((outputs.argmax(1) == targets)[targets >= 0].double().mean())
        assert abs(accuracy - last.accuracy) < 1e-6, f"accuracy: {last.accuracy}, not {accuracy}"


def held_out(program, run, folder):
    """A hold-out has every class, empties no group, and does not end with a batch of one."""
    if not program.validation:
        return
    problem = run.experiment.problem
    data = problem.data()
    count, size = len(data.validation), program.micro_batch or program.batch
    assert count % size != 1, "hold-out: ends with one sample"
    if program.groups:
        assert len(data.groups.unique()) == len(problem.groups.unique()), "hold-out: took a group"
    if program.validation > 0.3:
        classes = {k % 3 for k in set(range(program.size)) - set(data.indices.tolist())}
        assert len(classes) == 3, "hold-out: lacks a class"


def autocast(program, run, folder):
    """Outputs that only an autocast has rounded to 16 bits have a loss in float32."""
    if not program.autocast or program.dtype != "float32" or program.loss not in ("ce", "smooth"):
        return
    model = nn.Sequential(run.model(), models.Rounded())
    inputs, targets = models.tensors(program, "test")
    found = evaluate_model(calls.problem_of(program), model, Split(inputs, targets))["loss"]
    with torch.no_grad():
        loss = float(models.loss_of(program)(model(inputs).float(), targets))
    assert abs(found - loss) <= 2e-4 * loss, f"16-bit outputs: {found}, not {loss}"
    dtypes = set()

    def noting(outputs, targets):
        dtypes.update([outputs.dtype] if outputs.requires_grad else [])
        return models.loss_of(program)(outputs, targets)

    def factory():
        return nn.Sequential(run.model(), models.Rounded()).train()

    problem = calls.problem_of(program, factory)
    simulate(program, problem=dataclasses.replace(problem, loss_function=noting))
    assert dtypes == {torch.float32}, f"16-bit outputs: trained with {dtypes}"


def batch_sizes(program, run, folder):
    """Of two batch sizes, one is ranked first by the loss unless the loss is a sum."""
    if program.full_batch or ("bn" in program.model and program.loss == "sum"):
        return  # Batch norm's statistics could explain a difference between sizes this close.
    problem = calls.problem_of(program)
    sizes = (program.batch, program.batch - 2)
    runs = [simulate(program, problem=dataclasses.replace(problem, batch_size=n)) for n in sizes]
    answer = offbeat.compare_runs(runs, varying=["problem.batch_size"], target="loss").answer
    assert ("cannot be compared" in answer) == (program.loss == "sum"), f"batch sizes: {answer}"


def current_rate(program, run, folder):
    """A method reads the same learning rate before and after its step."""
    pairs = []

    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Reader(offbeat.Method):
        synchronous = bool(program.number % 2)

        async def step(self, node):
            gradient = await node.gradient()
            before = node.optimizer.lr
            node.apply(gradient)
            pairs.append((before, node.optimizer.lr))

    simulate(program, method=Reader())
    assert all(before == after for before, after in pairs), f"learning rate: {pairs}"


def like_a_loop(program, run, folder):
    """Synchronous SGD equals a plain loop over the workers' batches.

    Every gradient covers a whole shard, so that the order of the samples does not matter.
    """
    program = program.but(
        model=program.model.replace("dropout", "mlp"),
        weights=5,
        size=8 * program.workers,
        batch=8,
        validation=0,
        augment=False,
        partition="iid",
        delay=0,
        budget="samples",
        is_changing=True,
    )
    if program.state == "loss":  # A change would put it in a closure, which all workers share.
        program = program.but(change=None)
    # Selecting a backend declares that the code keeps no state.
    has_state = program.change in ("late_term", "layer_drop", "dropped")
    if has_state:  # These would call the model more often than the loop does.
        program = program.but(full_batch=False, track="none")
    if program.state or program.change or "bn" in program.model:  # These see each pass.
        program = program.but(micro_batch=None)
    method = SyncSGD(servers=2) if "two" in program.like_a_loop else METHODS[program.like_a_loop]()
    method = method if program.workers > 1 else SGD()
    with traced_at_once(program):
        run = simulate(program, method=method, evaluator="auto" if has_state else program.evaluator)
    if program.evaluator == "vmap" and str(run.error).endswith("use --evaluator serial"):
        return
    assert run.error is None, f"error: {run.error}"
    model = _train_in_a_loop(program, steps=run.metrics[-1].samples // program.size)
    vector = torch.cat([model.get_parameter(name).detach().flatten() for name in run.parameters])
    assert_close(program, run, vector)


def _train_in_a_loop(program, steps):
    factory, _ = models.make_factory(
        program.but(model=program.model.replace("sparse", "embedding"))
    )
    change = Change(program, is_loop=True)
    model = change.factory(factory)().train()
    # As under DDP, each worker has its own loss and its own stateful layer.
    losses = [change.loss(models.loss_of(program)) for _ in range(program.workers)]
    fades = [models.FadeIn(program.state) for _ in range(program.workers)]
    heads = [module for module in model.modules() if hasattr(module, "fade")]
    inputs, targets = models.tensors(program, "train")
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    made = change.optimizer(OPTIMIZERS[program.optimizer])(trained)
    optimizers = made if isinstance(made, list) else [made]
    schedulers = [_scheduler(program)(optimizer) for optimizer in optimizers]
    for _ in range(steps):
        gradients = []
        for worker, rows in enumerate(shard(IID(), targets, program.workers, program.seed)):
            model.zero_grad()
            for head in heads:
                head.fade = fades[worker]
            loss = losses[worker](model(inputs[rows]), targets[rows])
            (loss + models.ridge(model) if program.penalty else loss).backward()
            if program.clip == "each":
                nn.utils.clip_grad_norm_(trained, 0.3)
            gradients.append([parameter.grad for parameter in trained])
        for parameter, *parts in zip(trained, *gradients, strict=True):
            parameter.grad = None if parts[0] is None else torch.stack(parts).mean(0)
        if program.clip == "mean":
            nn.utils.clip_grad_norm_(trained, 0.3)
        for each in optimizers + schedulers:
            each.step()
    return model


def _scheduler(program):
    """Return the PyTorch scheduler of the program's schedule, if an epoch is one step."""
    schedule = SCHEDULES[program.schedule]
    if isinstance(schedule, TorchSchedule):
        return STEP_LR
    factor = schedule.in_samples(program.size, None).factor
    return partial(LambdaLR, lr_lambda=lambda step: factor(step * program.size))


def skipped(program, run, folder):
    """No method lets the optimizer move a layer that the model never uses."""
    method = calls.method_of(program)
    compresses_parameters = hasattr(method, "compressor") and method.family != "all-reduce"
    if program.extra != "unused" or compresses_parameters:
        return
    program = program.but(weights=5, penalty=False, optimizer="decay")
    found = simulate(program).parameters["other_head.weight"]
    expected = models.make_model(program).other_head.weight.detach().to(found.dtype)
    assert torch.allclose(found, expected, rtol=30 * epsilon(program)), "unused layer: moved"


def isolated(program, run, folder):
    """The caller's state does not reach a run, and neither the run nor its model changes it."""
    factory, kept = models.make_factory(program)
    factory()  # It may put a new head on the module that the user keeps.

    def state():
        return {
            "torch generator": torch.get_rng_state().tolist(),
            "NumPy generator": repr(np.random.get_state()[1:3]),
            "Python generator": random.getstate(),
            "autograd": (torch.is_grad_enabled(), torch.is_inference_mode_enabled()),
            "dtypes": (torch.is_autocast_enabled("cpu"), torch.get_default_dtype()),
            "threads": torch.get_num_threads(),
            "denormals": float(torch.tensor(1e-40, dtype=torch.float32) * 1) > 0,
            "module": kept and [value.tolist() for value in (*kept.parameters(), *kept.buffers())],
        }

    settings = arguments(program, problem=calls.problem_of(program, factory))
    for draw in (partial(torch.rand, 3), np.random.rand, random.random):
        draw()
    with callers_state(program):
        before = state()
        other = offbeat.simulate(**settings)
        after = state()
    assert_same(run, other)
    for parameter in other.model().parameters():  # As when merging an adapter.
        parameter.detach().add_(1)
    after["module"] = state()["module"]
    for name, value in before.items():
        assert after[name] == value, f"caller's {name}: changed"


def spelled(program, run, folder):
    """A typo in a choice is refused, with the right spelling. A subclass may add choices."""
    method = calls.built_in_method(program)
    for name, typo in calls.typos(program).items():
        message = "no error"
        try:
            simulate(program, method=dataclasses.replace(method, **{name: typo}))
        except ValueError as error:
            message = str(error)
        assert getattr(method, name) in message, f"typo: {name}={typo!r} gave {message}"


def subclassed(program, run, folder):
    """Settings in a subclass count as they do in arguments."""
    if program.subclass:
        assert_close_runs(program, run, simulate(program.but(subclass=None)))


def changed(program, run, folder):
    """After a change of one trait, a used directory is refused or gives the new result."""
    generator = random.Random(program.number)
    name = generator.choice([name for name in TRAITS if name != "caller"])
    value = generator.choice([value for value in TRAITS[name] if value != vars(program)[name]])
    other = program.but(**{name: value})

    def resume(program, directory):
        return simulate(program, directory=directory, resume=True)

    call = calls.sweep if program.number % 2 else resume
    call(program, folder / "used")
    try:
        second = call(other, folder / "used")
    except ValueError:
        return
    try:
        assert_same(call(other, folder / "new"), second)
    except AssertionError as error:
        raise AssertionError(f"reused after a change of {name}: to {value}; {error}") from None


def real(program, run, folder):
    """A real run succeeds, and replays bitwise."""
    program = program.but(workers=min(2, program.workers), budget="samples")
    settings = arguments(program, problem=Rebuildable.of(program))
    run = offbeat.run(**settings, directory=folder)
    assert run.error is None, f"real run failed: {run.error}"
    assert torch.equal(run.vector, offbeat.replay(folder).vector), "replay: differs"


IN_EVERY_TEST_RUN = (
    saved,
    reported,
    held_out,
    autocast,
    like_a_loop,
    skipped,
    isolated,
    spelled,
    subclassed,
)
ALL = (
    plain,
    live,
    resumed,
    continued,
    same_objects,
    mishap,
    swept,
    observed,
    batch_sizes,
    current_rate,
    *IN_EVERY_TEST_RUN,
    changed,
    real,
)
MAY_BE_REFUSED = (like_a_loop, real)
"""The relations that change the program, so that offbeat may refuse it."""
