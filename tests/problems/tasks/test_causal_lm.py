import csv
import math
import shutil
from dataclasses import replace

import pytest
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

from offbeat.cli import main
from offbeat.problems import CausalLM
from offbeat.problems.tasks import causal_lm
from tests.problems.tasks.training import assert_matches_plain_loop

pytestmark = pytest.mark.slow

TOKENS = torch.arange(1000) ** 2 % 13


@pytest.fixture(scope="module")
def problem(tmp_path_factory):
    """A tiny random GPT-2, stored in bfloat16, whose tokens are the words w0 to w12."""
    folder = tmp_path_factory.mktemp("model")
    words = Tokenizer(models.WordLevel({f"w{k}": k for k in range(13)}, unk_token="w0"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder)
    config = transformers.GPT2Config(
        vocab_size=13,
        n_positions=16,
        n_embd=16,
        n_layer=1,
        n_head=2,
        **dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0),
        **dict.fromkeys(("bos_token_id", "eos_token_id"), 0),
    )
    torch.manual_seed(1)
    transformers.GPT2LMHeadModel(config).bfloat16().save_pretrained(folder)
    (folder / "text.txt").write_text(" ".join(f"w{k}" for k in TOKENS.tolist()), "utf-8-sig")
    return CausalLM(name=folder, text=folder / "text.txt", length=8)


def test_one_worker_matches_a_plain_loop_with_the_models_own_loss(problem):
    def load():
        return transformers.GPT2LMHeadModel.from_pretrained(problem.name, dtype=torch.float32)

    def loss_of(model, rows):
        batch = TOKENS.unfold(0, 9, 8)[rows]
        return model(batch, labels=batch).loss

    run, model = assert_matches_plain_loop(problem, load, loss_of)
    test = TOKENS[900:].unfold(0, 9, 8)
    expected = math.exp(model(test, labels=test).loss.item())
    assert run.metrics[-1]["perplexity"] == pytest.approx(expected, rel=1e-5)
    torch.testing.assert_close(dict(run.state_dict), dict(model.state_dict()))


def test_compare_reports_perplexity(problem, tmp_path, capsys):
    command = f"""compare AllReduceSGD DiLoCo(local_steps=4) AsyncSGD --seeds 0 --problem CausalLM
        --problem.name {problem.name} --problem.text {problem.text} --problem.length 8
        --cluster.workers 2 --optimizer AdamW --optimizer.lr 0.01 --tune none --target perplexity
        --budget.samples 192 --evaluate_every 64 --jobs 1 --out {tmp_path}/out"""
    assert main(command.split()) == 0, capsys.readouterr().err
    assert "perplexity" in capsys.readouterr().out
    assert "perplexity" in (tmp_path / "out/report.html").read_text()
    rows = list(csv.DictReader((tmp_path / "out/comparison.csv").read_text().splitlines()))
    assert len(rows) == 3
    assert all(1 < float(row["perplexity"]) < 7 for row in rows)


def test_models_start_in_training_mode_with_saved_or_random_weights(problem):
    saved, fresh = problem.model(), replace(problem, pretrained=False).model()
    assert all(module.training for module in [*saved.modules(), *fresh.modules()])
    assert saved.dtype == fresh.dtype == torch.float32
    assert not torch.equal(saved.lm_head.weight, fresh.lm_head.weight)


def test_tokenizing_in_chunks_gives_the_same_tokens(problem, monkeypatch):
    monkeypatch.setattr(causal_lm, "_CHUNK_CHARACTERS", 50)
    assert torch.equal(replace(problem, length=1).data().train.targets.flatten(), TOKENS[1:810])


def test_unusable_models_raise_clear_errors(problem, tmp_path):
    transformers.BertConfig().save_pretrained(tmp_path / "bert")
    for missing in ("tokenizer*", "model*"):
        shutil.copytree(problem.name, tmp_path / missing[0], ignore=shutil.ignore_patterns(missing))
    for settings, message in [
        ({"name": tmp_path / "none"}, "has no config.json"),
        ({"name": tmp_path / "bert"}, "needs a decoder-only model"),
        ({"name": tmp_path / "t"}, "has no tokenizer"),
        ({"length": 17}, "length must be at most 16"),
        ({"validation": 0.001}, "1000 tokens, 1 of them in its smallest split"),
    ]:
        with pytest.raises(ValueError, match=message):
            replace(problem, **settings).data()
    with pytest.raises(ValueError, match=r"cannot load model .*model.safetensors"):
        replace(problem, name=tmp_path / "m").model()
