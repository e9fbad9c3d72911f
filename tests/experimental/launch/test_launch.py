"""`offbeat launch`. Most cases install its hooks in forked ranks, which start much faster."""

import contextlib
import functools
import gc
import os
import re
import sys
import weakref
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure

from offbeat import RunError, load_run
from offbeat.cli import main
from offbeat.experimental.launch import __main__ as runner
from offbeat.experimental.launch import hooks
from offbeat.experimental.launch.environment import KEEPS_DDP, MARKER_VARIABLE, Settings
from offbeat.methods import (
    ADPSGD,
    AllReduceSGD,
    AsyncSGD,
    DiLoCo,
    LocalSGD,
    StochasticGradientPush,
)
from tests.integrations import ddp_scripts as scripts
from tests.integrations.scripts import run_launcher
from tests.support.examples import EXAMPLES, TEXT
from tests.support.launching import connect, job, select, start
from tests.support.loop_job import flat
from tests.support.loop_ranks import VARIABLES, assert_fine, run_ranks
from tests.support.patches import assert_active_patches_are_documented
from tests.support.runtime import WAITING, Output, torchrun_variables


def launched(script, method, **settings):
    """Return the script's parameters before and after the final synchronization."""
    with job(method, **settings):
        own = flat(model := script()).clone()
    return own, flat(model)


def gathered(tensor):
    dist.all_gather(both := [torch.empty_like(tensor) for _ in range(2)], tensor)
    return torch.stack(both)


def cross_validation():
    folds = []
    for seed in range(3):
        model = scripts.DDP(scripts.mlp(seed))
        scripts.train(model, torch.optim.SGD(model.parameters(), 0.1), steps=range(2))
        folds.append(weakref.ref(model.module))
    gc.collect()
    assert [fold() is None for fold in folds] == [True, True, False]
    return model


def logging_every(interval):
    model = scripts.DDP(scripts.mlp())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    print(f"logging every {interval}", flush=True)
    for step in range(12):
        scripts.train(model, optimizer, steps=[step])
        if step % interval == 0:
            dist.all_reduce(torch.ones(1))
    return model


def loading_the_best(steps_after):
    model = scripts.DDP(scripts.mlp())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scripts.train(model, optimizer, steps=[0])
    if dist.get_rank() == 0:
        model.module.load_state_dict(scripts.mlp().state_dict())
    return scripts.train(model, optimizer, steps=range(steps_after))


def all_scripts(out):
    connect()
    expected = {script: flat(script()) for script in scripts.TRAINING}
    start()
    for script, ddp in expected.items():
        torch.testing.assert_close(launched(script, AllReduceSGD())[0], ddp, msg=script.__name__)
        own, consensus = launched(script, LocalSGD(local_steps=5))
        assert (torch.sub(*gathered(own)) != 0).all(), script.__name__
        torch.testing.assert_close(consensus, gathered(own).mean(0), msg=script.__name__)
        assert (consensus - ddp).abs().max() < 0.05, script.__name__
    for script, reason in scripts.REFUSED.items():
        with pytest.raises(RunError, match=reason):
            launched(script, LocalSGD())
    launched(lambda: scripts.DDP(scripts.mlp()), LocalSGD(), consensus_file=out / "untrained.pt")
    for steps in (0, 1):
        launched(lambda steps=steps: loading_the_best(steps), LocalSGD())
    for interval in (2, 1):
        launched(lambda interval=interval: logging_every(interval), LocalSGD())


@pytest.mark.slow
def test_ddp_scripts_train_with_the_method_or_stop_with_the_reason(tmp_path):
    ended = run_ranks(all_scripts, 2, tmp_path)
    assert_fine(ended)
    *_, sometimes, always = ended[0].output.split("logging every")
    assert "synchronizes all ranks" not in sometimes
    ((file, line),) = re.findall(r"all_reduce at (\S+):(\d+) synchronizes all ranks", always)
    assert "all_reduce(torch.ones(1))" in Path(file).read_text().splitlines()[int(line) - 1]
    assert always.count("is one worker's, not the consensus") == 1
    assert ended[0].output.count("was not used") == 1
    assert "different checkpoints" not in ended[0].output
    assert f"{tmp_path / 'untrained.pt'} was not written" in ended[0].output
    assert ended[0].output.count("loaded weights after its last step") == 1
    assert "offbeat:" not in ended[1].output


def after_steps(count):
    """Return the state dict of a plain optimizer that has taken this many steps."""
    optimizer = torch.optim.Adam(scripts.mlp().parameters())
    saved = optimizer.state_dict()
    for index, parameter in enumerate(optimizer.param_groups[0]["params"]):
        moments = {name: torch.zeros_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
        saved["state"][index] = {"step": torch.tensor(float(count)), **moments}
    return saved


def resumed_from(saved):
    optimizer = torch.optim.Adam((model := scripts.DDP(scripts.mlp())).parameters())
    optimizer.load_state_dict(saved)
    scripts.train(model, optimizer)


def two_critics(iterations, critic_steps, trains_generator=True):
    """A GAN whose critics share an optimizer, and step before the generator."""
    generator, *critics = (scripts.DDP(torch.nn.Linear(4, 4)) for _ in range(3))
    own = torch.optim.SGD(generator.parameters(), 0.01)
    shared = torch.optim.SGD(torch.nn.ModuleList(critics).parameters(), 0.01)
    for _ in range(iterations):
        fake = generator(torch.ones(4))
        for _ in range(critic_steps):
            sum(critic(fake.detach()).mean() for critic in critics).backward()
            shared.step()
        sum(critic(fake).mean() for critic in critics).backward()
        if trains_generator:
            own.step()


def finalized_by_hand():
    model = scripts.DDP(scripts.mlp())
    model.require_manual_backward_finalization = True
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(3):
        scripts.loss(model, step).backward()
        model.finalize_backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def finalizing_is_waiting():
    model = scripts.DDP(scripts.mlp())
    model.require_manual_backward_finalization = True
    scripts.loss(model, 0).backward()
    depths = []
    WAITING.listeners.append(lambda: depths.append(WAITING.depth))
    model.finalize_backward()
    WAITING.listeners.pop()
    assert depths == [1, 0]


def like_ddp(out, keeps_ddp):
    connect()
    trained = [scripts.split_update, finalized_by_hand]
    if keeps_ddp:
        trained += [*scripts.TRAINING, scripts.sharded_optimizer, scripts.a_subgroup]
    expected = {script: flat(script()) for script in trained}
    expected |= dict.fromkeys(
        [scripts.resumed, functools.partial(scripts.resumed, True)], flat(scripts.uninterrupted())
    )
    others = (scripts.batch_norm, scripts.averaged_batch_norm, scripts.checkpoint)
    results = {script: script() for script in others}
    start(keeps_ddp=keeps_ddp)
    all_reduce = functools.partial(job, AllReduceSGD(), keeps_ddp=keeps_ddp)
    exact = {"rtol": 0, "atol": 0} if keeps_ddp else {}
    for script, ddp in expected.items():
        with all_reduce():
            model = script()
        torch.testing.assert_close(flat(model), ddp, msg=str(script))
    for script, ddp in results.items():
        with all_reduce():
            result = script()
        if script is scripts.checkpoint:
            assert result[0] == ddp[0] == ["state", "param_groups"]
            result, ddp = result[1:], ddp[1:]
        torch.testing.assert_close(result, ddp, **exact)
    with pytest.raises(RunError, match="only some ranks loaded a checkpoint"), all_reduce():
        scripts.resumed_on_one_rank()
    different = "different checkpoints: step 3 on rank 0 and step 2 on rank 1"
    with pytest.raises(RunError, match=different), all_reduce():
        resumed_from(after_steps(3 - dist.get_rank()))
    if keeps_ddp:
        with all_reduce():
            finalizing_is_waiting()
    print("cross-validation", flush=True)
    with all_reduce(consensus_file=out / "fold.pt"):
        last = flat(cross_validation())
    if dist.get_rank() == 0:
        assert sorted(p.name for p in out.glob("fold*")) == ["fold.1.pt", "fold.2.pt", "fold.pt"]
        (model := scripts.mlp()).load_state_dict(torch.load(out / "fold.2.pt"))
        assert flat(model).equal(last)
    with all_reduce():
        layer = torch.nn.Linear(500, 500, bias=False)  # 1 MB
        layer.unused = torch.nn.Parameter(torch.ones(1))
        model = scripts.DDP(layer, find_unused_parameters=True)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for context in (model.no_sync, contextlib.nullcontext) * 3:
            with context():
                model(torch.ones(500)).sum().backward()
            if context is contextlib.nullcontext:
                optimizer.step()
    with all_reduce():
        two_critics(iterations=4, critic_steps=5)
    if keeps_ddp:
        with all_reduce():  # The report waits ten steps for the generator, and then moves on.
            two_critics(iterations=12, critic_steps=1, trains_generator=False)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_ddp", [True, False], ids=["ddp", "runtime"])
def test_launch_with_all_reduce_sgd_matches_plain_ddp(keeps_ddp, tmp_path):
    ended = run_ranks(like_ddp, 2, tmp_path, keeps_ddp)
    assert_fine(ended)
    last = ended[0].output.partition("cross-validation")[2]
    steps = re.findall(r"AllReduceSGD: rank 0 took (\d+) steps", last)
    assert steps == ["6", "3", "4"] + ["2"] * keeps_ddp
    assert "sent 3.0 MB and waited" in last
    assert "offbeat:" not in ended[1].output


@pytest.mark.parametrize(
    ("options", "keeps_ddp"),
    [
        ("AllReduceSGD --seed 1 --timeout 60", True),
        ("AllReduceSGD --balance-batches --balance-speeds 2,1", True),
        ("AllReduceSGD --all-reduce ring", False),
        ("AllReduceSGD --ranks-per-worker 2", False),
        ("AllReduceSGD --port 7000", False),
        ("RingAllReduceSGD", False),
    ],
)
def test_launch_keeps_plain_ddp_unless_an_option_needs_the_offbeat_runtime(
    options, keeps_ddp, monkeypatch
):
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr("offbeat.cli.commands.launch._start_ranks", lambda *_: 0)
    assert main(["launch", "--nproc-per-node=2", "--method", *options.split(), __file__]) == 0
    assert Settings.from_environment().keeps_ddp == keeps_ddp


def armed_elsewhere(out):
    os.chdir(out)
    os.environ.update(TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
    connect()
    start()
    own = 1.0 + 2 * dist.get_rank()
    for method, gradient in ((LocalSGD(local_steps=100), own), (AllReduceSGD(), 2.0)):
        for static_graph in (False, True):
            with job(method):
                seen = scripts.lightning_gradients(manual=True, static_graph=static_graph)
            assert seen == [gradient] * 3
    for reducer in (True, "python_reducer"):
        with torch._dynamo.config.patch(optimize_ddp=reducer):
            model = scripts.DDP(torch.nn.Linear(1, 1, bias=False))
        with job(LocalSGD()):
            model(torch.ones(1))  # Arms the reducer before there is an optimizer.
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            model(torch.tensor([own])).backward()
            assert model.module.weight.grad.item() == own
        optimizer.zero_grad()
        model(torch.tensor([own])).backward()
        assert model.module.weight.grad.item() == 2  # DDP reduces gradients again.
    with job(ADPSGD()):
        scripts.lightning_gradients(manual=False, steps=12)
    start(shares_batches=True)
    assert_active_patches_are_documented()
    with pytest.raises(RunError, match="Lightning cannot share batches"), job(ADPSGD()):
        scripts.lightning_gradients(manual=False)


@pytest.mark.slow
def test_launch_disables_ddp_reduction_and_warns_about_lightning_collectives(tmp_path):
    ended = run_ranks(armed_elsewhere, 2, tmp_path)
    assert_fine(ended)
    pattern = r"(\w+) at \S+ddp_scripts.py:\d+, issued by lightning, synchronizes .*; (.*)"
    advice = dict(re.findall(pattern, ended[0].output))
    assert "OffbeatStrategy" in advice.pop("broadcast")
    assert set(advice.values()) == {"remove it, or call it less often"}


def failing(out, method, settings, script):
    connect()
    start(keeps_ddp=settings.get("keeps_ddp", False))
    try:
        with job(method, **settings):
            script()
    except Exception:
        sys.excepthook(*sys.exc_info())  # As Python does. multiprocessing does not.
        sys.exit(1)


def losing_rank_1():
    optimizer = torch.optim.SGD((model := scripts.DDP(scripts.mlp())).parameters(), 0.1)
    scripts.train(model, optimizer)
    if dist.get_rank() == 1:
        os._exit(9)
    scripts.train(model, optimizer)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "keeps_ddp"),
    [(DiLoCo(local_steps=2), False), (AllReduceSGD(), False), (AllReduceSGD(), True)],
)
def test_lost_rank_prints_short_advice_without_a_traceback(method, keeps_ddp, tmp_path):
    settings = {"keeps_ddp": keeps_ddp, "output": Output(folder=tmp_path / "run")}
    ended, _ = run_ranks(failing, 2, tmp_path, method, settings, losing_rank_1)
    assert ended.returncode == 1
    assert "run the same command again" in ended.output
    assert "every machine needs that checkpoint" in ended.output
    assert not re.search(r"Traceback|min_workers|offbeat run|(node|worker) \d", ended.output)
    lost = "another rank has disconnected" if keeps_ddp else "rank 1 "
    assert lost in load_run(tmp_path / "run").error


def copies_and_own_files(out):
    """Resume on three machines without a shared disk, with SGD, which stores no step count."""
    os.environ["LOCAL_RANK"] = "0"
    connect()
    start()
    rank = dist.get_rank()

    def run(*, load=None, save=None, steps=2):
        optimizer = torch.optim.SGD((model := scripts.DDP(scripts.mlp())).parameters(), 0.1)
        if load is not None:
            weights, state = torch.load(out / load)
            model.module.load_state_dict(weights)
            optimizer.load_state_dict(state)
        scripts.train(model, optimizer, steps=range(steps))
        if save is not None:
            torch.save([model.module.state_dict(), optimizer.state_dict()], out / save)

    for options in (
        {"save": f"old-{rank}", "steps": 2 + rank},
        {"load": f"old-{rank}", "save": f"new-{rank}"},
        {"load": "new-0"},
        {"load": "old-0" if rank else "new-0"},
        {"load": None if rank else "new-0"},
    ):
        dist.barrier()
        print("next job", flush=True)
        try:
            with job(ADPSGD()):
                run(**options)
        except RunError:
            sys.excepthook(*sys.exc_info())
    dist.barrier()


@pytest.mark.slow
def test_ranks_must_resume_from_the_same_save(tmp_path):
    assert_fine(ended := run_ranks(copies_and_own_files, 3, tmp_path))
    for rank, each in enumerate(ended):
        fresh, own, copies, stale, missing = each.output.split("next job\n")[1:]
        assert "error" not in fresh + own + copies
        assert "different checkpoints" not in own + copies
        assert (
            "error: the ranks loaded different checkpoints: step 4 on rank 0 and step 2 on "
            "ranks 1, 2; load the latest"
        ) in stale
        assert "rank 0 loaded optimizer state, but ranks 1, 2 did not" in missing
        assert "Traceback" not in each.output
        if rank:
            assert fresh.splitlines() == [
                f"offbeat: rank {rank} has joined the job; rank 0 prints the progress",
                f"offbeat: rank {rank} has finished training",
            ]
        else:
            assert "joined" not in each.output


@pytest.mark.parametrize(
    ("code", "text"),
    [
        (1, "failed with exit code 1; see the first error above"),
        (-9, "was killed by SIGKILL, which often means that memory ran out"),
        (-11, "was killed by SIGSEGV"),
    ],
)
def test_launcher_reports_the_exit_code_or_signal_of_a_failed_rank(code, text, monkeypatch, capsys):
    def run(parsed):
        raise ChildFailedError("script", {2: ProcessFailure(0, 1, code, "none")})

    monkeypatch.setattr(Settings, "export", lambda *args: None)
    monkeypatch.setattr("torch.distributed.run.run", run)
    assert main(["launch", "--nproc-per-node=2", "--method", "DiLoCo", __file__]) == 1
    assert capsys.readouterr().err == f"offbeat: rank 2 {text}\n"


def test_optimizer_that_calls_collectives_is_refused_with_a_parameter_server(tmp_path):
    ended = run_ranks(failing, 2, tmp_path, AsyncSGD(), {}, scripts.split_update)
    assert [rank.returncode for rank in ended] == [1, 1]
    assert "SplitSGD needs the same gradient on all ranks" in ended[0].output


GPT = str(EXAMPLES / "gpt_ddp.py")
SMALL = ["--length=8", "--width=16", "--layers=1", "--text=text"]
METHODS = (StochasticGradientPush(), DiLoCo(local_steps=4))


def gpt_with_each_method(out):
    os.chdir(out)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    select(AllReduceSGD())
    hooks.install()
    gc.freeze()
    dist.init_process_group("gloo")
    dist.init_process_group = dist.destroy_process_group = lambda *args: None
    for method in METHODS:
        name = type(method).__name__
        runs = [(name, 16), (name, 24)] + [("uninterrupted", 24)] * isinstance(method, DiLoCo)
        for file, steps in runs:
            select(method)
            assert runner.main([GPT, *SMALL, f"--steps={steps}", f"--checkpoint={file}.pt"]) == 0
            dist.barrier()


@pytest.mark.slow
def test_the_gpt_example_trains_saves_and_resumes(tmp_path):
    assert not re.search(r"^\s*(import|from) offbeat", Path(GPT).read_text(), re.MULTILINE)
    (tmp_path / "text").write_text(TEXT)
    ended = run_ranks(gpt_with_each_method, 2, tmp_path)
    assert_fine(ended)
    rows = re.findall(r"step (\d+): held-out loss ([\d.]+)", ended[0].output)
    # Only the workers' Adam states differ. DiLoCo's outer momentum must survive.
    assert float(rows[7][1]) == pytest.approx(float(rows[9][1]), abs=0.01)
    del rows[8:10]
    assert [int(step) for step, _ in rows] == [0, 16, 16, 24] * len(METHODS)
    for first, saved, loaded, end in torch.tensor([float(row[1]) for row in rows]).view(-1, 4):
        assert saved == loaded != end
        assert max(saved, end) < first - 0.1


SPAWNING = """
import os, sys
os.environ["SET_BEFORE_TORCH"] = str("torch" not in sys.modules)
import torch, torch.distributed as dist

def work(rank, size):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=size)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    wrapped(torch.tensor([1.0 + 2 * rank])).backward()
    optimizer.step()
    print(f"rank {rank} has {model.weight.item()}\\n", end="")

if __name__ == "__main__":
    seen = sys.argv[1:], os.environ["SET_BEFORE_TORCH"], os.environ["CUSTOMIZED"]
    print("%s %s %s\\n" % seen, end="")  # One write, so that the ranks' lines do not mix.
    if "RANK" in os.environ:
        work(int(os.environ["RANK"]), 2)
    else:
        torch.multiprocessing.spawn(work, (2,), nprocs=2)
"""
OWN_METHOD = """
from dataclasses import dataclass
from offbeat.methods import LocalSGD

@dataclass(frozen=True, kw_only=True)
class Mine(LocalSGD):
    pass
"""


@pytest.mark.parametrize(
    "options",
    [pytest.param([], marks=pytest.mark.slow), ["--nproc-per-node=2"]],
    ids=["spawn", "torchrun"],
)
def test_launch_runs_a_spawning_script_with_a_custom_method(options, tmp_path):
    for name in ("site", "methods"):
        (tmp_path / name).mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(
        "import os; os.environ['CUSTOMIZED'] = str(os.getpid())"
    )
    (tmp_path / "methods/launched.py").write_text(OWN_METHOD)
    (tmp_path / "train.py").write_text(SPAWNING)
    own = [
        "--method",
        "methods/launched.py:Mine(local_steps=2)",
        "--save-consensus",
        "out/final.pt",
    ]
    paths = os.pathsep.join([str(tmp_path / "site"), *sys.path])
    command = ["launch", *options, *own, "train.py", "--method", "x", "--n"]
    output = run_launcher(command, tmp_path, PYTHONPATH=paths)
    printed = re.findall(r"\['--method', 'x', '--n'\] True (\d+)", output)
    assert len(set(printed)) == 1 + len(options)
    assert sorted(re.findall(r"rank \d has (\S+)", output)) == ["-1.0", "-3.0"]
    assert "training with Mine(local_steps=2) on 2 ranks" in output
    assert re.search(r"offbeat: Mine: rank 0 took 1 step.* sent .* waited", output)
    assert torch.load(tmp_path / "out/final.pt")["weight"].item() == -2


def test_script_without_ddp_fails_unless_launch_keeps_plain_ddp(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv(MARKER_VARIABLE, "")
    (script := tmp_path / "train.py").write_text("raise SystemExit(0)")
    assert runner.main([str(script)]) == 1
    assert "the method was not used" in capsys.readouterr().err
    monkeypatch.setenv(KEEPS_DDP, "1")  # It runs under torchrun.
    assert runner.main([str(script)]) == 0
    assert "no summary" in capsys.readouterr().err


def test_torchrun_options_may_come_from_the_environment(monkeypatch):
    started = []
    monkeypatch.setattr(Settings, "export", lambda *args: None)
    monkeypatch.setattr("torch.distributed.run.run", started.append)
    monkeypatch.setattr(os, "execv", lambda *_: pytest.fail("it ran as a single rank"))
    monkeypatch.setenv("PET_NPROC_PER_NODE", "2")
    assert main(["launch", "--method", "DiLoCo", GPT]) == 0
    assert started[0].nproc_per_node == "2"


def test_launch_help_does_not_show_null_defaults(capsys):
    assert main(["launch", "--help"]) == 0
    text = capsys.readouterr().out
    assert "--save-consensus" in text
    assert "null" not in text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--method DiLoCo", "required: SCRIPT"),
        ("GPT --method DiLoCo", "--method is required before the script"),
        ("--metod DiLoCo GPT", "unknown option --metod; did you mean --method"),
        ("--method DiLoCo --nproc-per-nod=2 GPT", "did you mean --nproc-per-node"),
        ("--method DiLoCo nowhere.py", "script nowhere.py does not exist"),
        ("--method DiLoCo -m nowhere.train", "module nowhere.train does not exist"),
        ("--method DiLoCo(min_workers=1) GPT", "min_workers is not supported"),
        ("--method Hogwild GPT", "Hogwild cannot run in a script"),
        ("--method DiLoCo --ranks-per-worker 0 GPT", "--ranks-per-worker is 0"),
        ("--method ADPSGD --offload-outer GPT", "ADPSGD has no outer state"),
        ("--method RoundRobinSGD --share-batches GPT", "RoundRobinSGD cannot share batches"),
        ("--method ADPSGD --balance-batches GPT", "share batches with --share-batches"),
        ("--balance-batches --share-batches GPT", "exclude each other"),
        ("--method DiLoCo --balance-loss sum GPT", "--balance-loss needs --balance-batches"),
        ("--balance-batches --balance-speeds 1,x GPT", "expected comma-separated numbers"),
        ("--balance-batches --balance-speeds 1,-2 GPT", "each must be positive"),
        ("--method DiLoCo --log wandb GPT", "--log needs a directory"),
        ("--method DiLoCo --out /proc/x GPT", "cannot write to /proc/x"),
        ("--method DiLoCo --out x --metric loss=(.) GPT", "cannot be called 'loss'"),
        ("--method DiLoCo --out x --metric val=.+ GPT", "has 0 groups"),
        ("--method DiLoCo --timeout 0 GPT", "--timeout is 0"),
        ("--method DiLoCo --save-consensus . GPT", "is not a regular file"),
        ("--method DiLoCo --nproc-per-node many GPT", "torchrun rejected its options"),
    ],
)
def test_invalid_options_print_a_single_line_error(options, message, capsys, monkeypatch):
    monkeypatch.setattr(Settings, "export", lambda *args: None)
    assert main(["launch", *(GPT if word == "GPT" else word for word in options.split())]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize(
    "variables",
    [
        "SLURM_PROCID=9 SLURM_STEP_NUM_TASKS=11 SLURM_LOCALID=1 SLURM_NODEID=2 "
        "SLURM_STEP_TASKS_PER_NODE=4(x2),3",
        "OMPI_COMM_WORLD_RANK=9 OMPI_COMM_WORLD_SIZE=11 OMPI_COMM_WORLD_LOCAL_RANK=1 "
        "OMPI_COMM_WORLD_LOCAL_SIZE=3",
    ],
)
def test_ranks_of_srun_and_mpirun_get_the_variables_of_torchrun(variables, monkeypatch):
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    assert torchrun_variables() == {}
    for pair in variables.split():
        monkeypatch.setenv(*pair.split("="))
    expected = {"RANK": "9", "WORLD_SIZE": "11", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "3"}
    assert torchrun_variables() == expected
