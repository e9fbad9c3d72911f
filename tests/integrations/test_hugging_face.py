"""Trainer and Accelerate on two ranks. The cases share one job because the imports are slow."""

import importlib
import os
import re
import sys
from contextlib import nullcontext
from types import ModuleType, SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from offbeat.integrations.accelerate import RankFiles
from offbeat.methods import AllReduceSGD, AsyncSGD, DiLoCo, LocalSGD
from tests.support.examples import TEXT, run
from tests.support.loop_job import flat
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.paces import Pace, gathered, keep_store_near
from tests.support.runtime import InnerOptimizer

pytestmark = pytest.mark.slow


def language_model(seed=0):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(seed)
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 32}
    return LlamaForCausalLM(
        LlamaConfig(**sizes, num_hidden_layers=1, num_attention_heads=2, tie_word_embeddings=True)
    )


def sample(number):
    ids = (number + 3 * torch.arange(12)) % 64
    return {"input_ids": ids, "labels": ids.masked_fill(torch.arange(12) < number % 7, -100)}


DATA = [sample(number) for number in range(64)]


def same_on_both_ranks(tensor):
    dist.all_gather(both := [torch.empty_like(tensor) for _ in range(2)], tensor)
    return torch.equal(*both)


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)


def fit(folder, method, *, resume=None, model=None, optimizer=None, after_step=None, **settings):
    """Return the trainer, and whether the ranks agreed after each step. `method=None` uses DDP."""
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from offbeat.integrations.transformers import OffbeatTrainer

    model, agreed = model or language_model(1 if resume else 0), []

    class Compare(TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            agreed.append(same_on_both_ranks(flat(model)))
            if after_step:
                after_step(trainer, trainer.state.global_step)

    arguments = TrainingArguments(
        str(folder),
        use_cpu=True,
        max_steps=8,
        learning_rate=0.01,
        max_grad_norm=0.1,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_steps=3,
        disable_tqdm=True,
        ddp_timeout=60,
        **settings,
    )
    trainer = (OffbeatTrainer if method else Trainer)(
        model,
        arguments,
        train_dataset=DATA,
        eval_dataset=DATA[:16],
        optimizers=(optimizer, None),
        callbacks=[Compare()],
        **({"method": method} if method else {}),
    )
    trainer.remove_callback(PrinterCallback)
    trainer.accelerator.free_memory = lambda: None  # Skips a slow garbage collection.
    trainer.train(resume and str(resume))
    dist.barrier()
    return trainer, agreed


def trainer_matches_ddp_and_shares_its_checkpoints(out):
    expected = flat(fit(out / "ddp", None)[0].model)
    assert_close(flat(fit(out / "ours", AllReduceSGD())[0].model), expected)
    for method, source in ((AllReduceSGD(), "ddp"), (AllReduceSGD(), "ours"), (None, "ours")):
        trainer, _ = fit(out / "resumed", method, resume=out / source / "checkpoint-6")
        assert_close(flat(trainer.model), expected)


def trainer_evaluates_saves_and_resumes_local_steps(out):
    method = DiLoCo(local_steps=4)

    def callback(trainer, step):
        if step == 6:
            trainer.evaluate(metric_key_prefix="own")
            trainer.save_model(out / "all")
            trainer.control.should_evaluate = True
        if step == 7 and dist.get_rank() == 0:
            with patch("offbeat.integrations.transformers.SAVE_TIMEOUT", 0.1):
                trainer.save_model(out / "alone")
            assert flat(trainer.model.from_pretrained(out / "alone")).equal(flat(trainer.model))

    settings = {"eval_strategy": "steps", "eval_steps": 3, "after_step": callback}
    whole, agreed = fit(out / "whole", method, **settings)
    saved = (flat(whole.model.from_pretrained(out / f)) for f in ("all", "whole/checkpoint-6"))
    assert torch.equal(*saved)
    assert agreed == [False, False, False, True] * 2
    resumed, agreed = fit(out / "resumed", method, resume=out / "whole/checkpoint-6")
    assert agreed == [False, True]
    assert flat(resumed.model).equal(flat(whole.model))

    own, logged = (row for row in whole.state.log_history if row["step"] == 6)
    assert own["own_loss"] == logged["eval_loss"]
    resumed._load_from_checkpoint(str(out / "whole/checkpoint-6"))
    assert resumed.evaluate()["eval_loss"] == pytest.approx(logged["eval_loss"], abs=1e-6)

    (out / "whole/checkpoint-6/offbeat_0_rank1.pt").unlink(missing_ok=True)
    portable, agreed = fit(out / "portable", method, resume=out / "whole/checkpoint-6")
    assert agreed == [False, True]
    assert 0 < (flat(portable.model) - flat(whole.model)).abs().max() < 0.01


def trainer_loads_the_best_model_of_an_asynchronous_method(out):
    trainer, _ = fit(
        out, AsyncSGD(), eval_strategy="steps", eval_steps=3, load_best_model_at_end=True
    )
    assert trainer.evaluate()["eval_loss"] == pytest.approx(trainer.state.best_metric, abs=1e-6)
    predicted = trainer.predict(DATA[:16]).metrics["test_loss"]
    assert predicted == pytest.approx(trainer.state.best_metric, abs=1e-6)


def stock_trainer_accepts_a_distributed_optimizer(out):
    from offbeat import distribute

    for resume, expected in ((None, [False, False, False, True] * 2), (6, [False, True])):
        model = language_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        with distribute(model, optimizer, method=LocalSGD(local_steps=4), timeout=60) as optimizer:
            checkpoint = resume and out / f"checkpoint-{resume}"
            _, agreed = fit(out, None, model=model, optimizer=optimizer, resume=checkpoint)
        assert agreed == expected


def accelerated(out, method, *, resume=False, main_only=False, overflow_at=None):
    from accelerate import Accelerator

    from offbeat.integrations.accelerate import distribute

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    if overflow_at is not None:
        accelerator.scaler = torch.amp.GradScaler("cpu")
    model = language_model(int(resume))
    plain = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(plain, 0.9)
    loader = torch.utils.data.DataLoader(DATA, batch_size=2)
    model, optimizer, scheduler, loader = accelerator.prepare(model, plain, scheduler, loader)
    with pytest.raises(ValueError, match="AdamW was not prepared by the accelerator"):
        distribute(accelerator, model, plain, method=method).__enter__()
    block = distribute(accelerator, model, optimizer, method=method, timeout=60)
    with block if method else nullcontext():
        if resume:
            accelerator.load_state(out)
        for number, batch in enumerate(loader):
            if resume and number < 10:
                continue
            with accelerator.accumulate(model):
                overflows = number == overflow_at and accelerator.is_main_process
                accelerator.backward(model(**batch).loss * (torch.inf if overflows else 1))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                assert optimizer.step_was_skipped == (number == overflow_at)
            if number == 9 and (accelerator.is_main_process or not main_only):
                accelerator.save_state(out)
    assert optimizer.optimizer is plain
    assert same_on_both_ranks(flat(model))
    return flat(model)


def accelerate_matches_ddp_saves_and_resumes(out):
    expected = accelerated(out / "ddp", None)
    assert_close(accelerated(out, AllReduceSGD(), main_only=True), expected)
    assert_close(accelerated(out, AllReduceSGD(), resume=True), expected)
    method = DiLoCo(local_steps=3)
    whole = accelerated(out, method)
    assert accelerated(out, method, resume=True).equal(whole)
    assert accelerated(out, method, main_only=True).equal(whole)
    assert 0 < (accelerated(out, method, resume=True) - whole).abs().max() < 0.05
    assert accelerated(out, method, overflow_at=3).isfinite().all()


def lora_example(out):
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    own = out / "model"
    words = Tokenizer(models.WordLevel({w: n for n, w in enumerate(sorted(set(TEXT.split())))}))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    if dist.get_rank() == 0:
        language_model().save_pretrained(own)
        PreTrainedTokenizerFast(tokenizer_object=words, pad_token="to").save_pretrained(own)
        (own / "text").write_text(TEXT)
    dist.barrier()
    options = ["--model", str(own), "--text", str(own / "text"), "--out", str(out), "--length=8"]
    run(out, "lora_diloco.py", *options, "--local-steps=2", "--steps=4")
    run(out, "lora_diloco.py", *options, "--local-steps=2", "--steps=8", "--resume")


def trainer_shares_batches_between_logging_steps(out):
    from transformers import PrinterCallback, TrainingArguments

    from offbeat.integrations.transformers import OffbeatTrainer

    keep_store_near()

    class Paced(OffbeatTrainer):
        def training_step(self, model, inputs, *args):
            self.pace.work()
            torch.rand(1)  # As a collator that masks tokens would.
            self.seen += inputs["input_ids"][:, 0].tolist()
            return super().training_step(model, inputs, *args)

    def train(resume=None, **settings):
        arguments = TrainingArguments(
            str(out),
            use_cpu=True,
            num_train_epochs=2,
            learning_rate=0.01,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=2,
            logging_steps=10,
            save_steps=20,
            eval_strategy="epoch",
            disable_tqdm=True,
            ddp_timeout=60,
            **settings,
        )
        data = {"train_dataset": DATA[:54], "eval_dataset": DATA[:4]}
        trainer = Paced(language_model(), arguments, method=AsyncSGD(), share_batches=True, **data)
        trainer.remove_callback(PrinterCallback)
        trainer.accelerator.free_memory = lambda: None
        trainer.seen, rates, log = [], [], trainer._maybe_log_save_evaluate

        def meet(*args, **kwargs):
            control = trainer.control
            if control.should_log or control.should_epoch_stop or control.should_training_stop:
                trainer.pace.barrier()
            log(*args, **kwargs)

        def record(optimizer, gradient, scale):
            rates.append(optimizer.lr)
            step(optimizer, gradient, scale)

        trainer._maybe_log_save_evaluate, step = meet, InnerOptimizer.step
        trainer.pace = Pace((5, 1))
        with patch.object(InnerOptimizer, "step", record):
            trainer.train(resume)
        return trainer, gathered(trainer.seen), gathered(rates)[0]

    # An epoch has 27 batches per rank, and thus 14 steps.
    trainer, (slow, fast), rates = train()
    assert sorted(slow + fast) == sorted([*range(54)] * 2)
    assert len(fast) > 2 * len(slow)
    assert sorted(rates) == pytest.approx(sorted([0.01 * (1 - s / 28) for s in range(28)] * 2))
    history = trainer.state.log_history
    assert [row["step"] for row in history] == [10, 14, 20, 28, 28]
    assert [row["epoch"] for row in history if "eval_loss" in row] == [1, 2]
    assert history[0]["learning_rate"] == pytest.approx(0.01 * 18 / 28)
    assert 3 < history[0]["loss"] < 4.3  # It starts at log(64).
    assert same_on_both_ranks(flat(trainer.model))
    _, resumed, rates = train(str(out / "checkpoint-20"))
    assert sorted(resumed[0] + resumed[1]) == sorted(
        slow[-len(resumed[0]) :] + fast[-len(resumed[1]) :]
    )
    assert len(rates) == 2 * 8
    first, second = gathered(history[-1]["train_loss"])
    assert first == second
    assert 0.7 * history[2]["loss"] < first < history[0]["loss"]
    for strategy in ("group_by_length", "batch_rebalance"):
        _, (slow, fast), _ = train(train_sampling_strategy=strategy)
        assert len(fast) > 2 * len(slow)
        assert all((slow + fast).count(number) >= 2 for number in range(54))
        assert len(slow + fast) <= 2 * 56  # The second strategy fills its last step.


def accelerate_shares_batches_although_one_rank_overflows(out):
    from accelerate import Accelerator
    from torch.utils.data import DataLoader, DistributedSampler

    from offbeat.integrations.accelerate import distribute

    accelerator, model = Accelerator(cpu=True), torch.nn.Linear(1, 1)
    accelerator.scaler = scaler = torch.amp.GradScaler("cpu")
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    inner = torch.optim.lr_scheduler.ExponentialLR(sgd, 0.9)
    model, optimizer, scheduler = accelerator.prepare(model, sgd, inner)
    data = torch.ones(12, 1)
    loader = DataLoader(data, sampler=DistributedSampler(data))
    with distribute(accelerator, model, optimizer, method=AsyncSGD()) as distributed:
        pace = Pace((1, 2))
        for index, batch in enumerate(distributed.share(loader)):
            pace.work()
            overflows = (distributed.rank, index) == (0, 1)
            accelerator.backward(model(batch).sum() * (torch.inf if overflows else 1))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        pace.stop()
    assert gathered((scaler.get_scale(), inner.last_epoch)) == [(2**15, 12), (2**16, 12)]


def launched_trainer_ends_with_the_consensus(out):
    from tests.support.launching import job, start

    start()  # For the rest of this process.
    with job(LocalSGD(local_steps=100)):
        trainer, agreed = fit(out, None)
        assert not any(agreed)
        assert same_on_both_ranks(flat(trainer.model))
        trainer.train()
        assert agreed[-1] is False
        assert same_on_both_ranks(flat(trainer.model))
    with job(AsyncSGD(), consensus_file=out / "best.pt"):
        trainer, _ = fit(
            out, None, eval_strategy="steps", eval_steps=3, load_best_model_at_end=True
        )
        dist.barrier()
        torch.testing.assert_close(torch.load(out / "best.pt"), trainer.model.state_dict())


def all_cases(out):
    os.environ.update(HF_HUB_OFFLINE="1", LOCAL_WORLD_SIZE="2", GLOO_SOCKET_IFNAME="lo")
    for case in (
        trainer_matches_ddp_and_shares_its_checkpoints,
        trainer_evaluates_saves_and_resumes_local_steps,
        trainer_loads_the_best_model_of_an_asynchronous_method,
        trainer_shares_batches_between_logging_steps,
        accelerate_shares_batches_although_one_rank_overflows,
        accelerate_matches_ddp_saves_and_resumes,
        lora_example,
        stock_trainer_accepts_a_distributed_optimizer,
        launched_trainer_ends_with_the_consensus,
    ):
        case(out / case.__name__)


def test_trainer_and_accelerate_scenarios_train_and_save_on_two_ranks(tmp_path):
    ended = run_ranks(all_cases, 2, tmp_path)
    assert_fine(ended)
    losses = re.findall(r"2 ranks, held-out loss ([\d.]+) -> ([\d.]+)", ended[0].output)
    (start, first), (_, second) = losses
    assert ended[0].output.count("save_model() saves this worker's model") == 1
    assert "the final model is the consensus" in ended[0].output
    assert "not the consensus of all ranks" not in ended[0].output
    assert float(start) > float(first) > float(second)
    assert (tmp_path / "lora_example/adapter_model.safetensors").exists()


@pytest.mark.parametrize("length", [0, 10, 500])
def test_a_truncated_rank_file_is_reported(length, tmp_path):
    torch.save({"nodes": torch.zeros(100)}, path := tmp_path / "offbeat_0_rank1.pt")
    os.truncate(path, length)
    with pytest.raises(ValueError, match=r"cannot read .*rank1.pt .* or delete it to resume"):
        RankFiles(SimpleNamespace(rank=1), LocalSGD(), 0).read(tmp_path)


@pytest.mark.parametrize(("package", "extra"), [("transformers", "hf"), ("lightning", "lightning")])
def test_error_for_a_missing_package_names_the_extra_to_install(package, extra, monkeypatch):
    monkeypatch.setitem(sys.modules, package, None)
    monkeypatch.delitem(sys.modules, f"offbeat.integrations.{package}", raising=False)
    with pytest.raises(ImportError, match=re.escape(f"pip install 'offbeat[{extra}]'")):
        importlib.import_module(f"offbeat.integrations.{package}")


def test_a_trainer_without_the_private_hooks_is_rejected(monkeypatch):
    old = ModuleType("transformers")
    old.__spec__, old.Trainer = importlib.util.find_spec("transformers"), object
    monkeypatch.setitem(sys.modules, "transformers", old)
    monkeypatch.setitem(sys.modules, "transformers.trainer", old)
    monkeypatch.delitem(sys.modules, "offbeat.integrations.transformers", raising=False)
    with pytest.raises(ImportError, match=r"needs .*Trainer._\w+, .* install trans"):
        importlib.import_module("offbeat.integrations.transformers")
