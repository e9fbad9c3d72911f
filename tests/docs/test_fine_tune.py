"""Run the guide to fine-tuning on tiny models, saved under the names of the pretrained ones."""

import re
from functools import partial

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model
from torch.utils.data import TensorDataset

import offbeat
from offbeat.methods import AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.simulator.building import build_experiment
from offbeat.simulator.footprint import needed_bytes
from tests.docs.pages import ROOT

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs/how-to/fine-tune.md").read_text(encoding="utf-8")
ENCODER, BACKBONE = "sentence-transformers/all-MiniLM-L6-v2", "microsoft/resnet-50"
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad"]
TINY = transformers.BertConfig(
    vocab_size=len(WORDS),
    hidden_size=16,
    num_hidden_layers=1,
    num_attention_heads=2,
    intermediate_size=16,
)


def test_both_recipes_run_and_keep_their_backbones(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    transformers.BertModel(TINY).save_pretrained(ENCODER)
    transformers.BertTokenizer({word: k for k, word in enumerate(WORDS)}).save_pretrained(ENCODER)
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[8], depths=[1])
    (backbone := transformers.ResNetModel(config)).save_pretrained(BACKBONE)
    texts = [("good", 1), ("bad", 0)] * 160
    images = TensorDataset(torch.randn(320, 3, 8, 8), torch.arange(320) % 10)
    names = {"__name__": "docs", "train_texts": texts, "test_texts": texts[:16]}
    names |= {"train_images": images, "test_images": images}
    for block in re.findall(r"```py\n(.*?)```", GUIDE, re.DOTALL):
        exec(compile(block, "docs/how-to/fine-tune.md", "exec"), names)

    for run in (names["run"], names["image_run"]):
        assert run.error is None
        assert not any("eval mode" in note for note in run.notes)
        assert run.metrics[-1].distance_from_start > 0
    assert not any("embeddings" in name for name in names["run"].state_dict)
    inputs = torch.tensor([[2, 5, 3]])
    expected = names["run"].model()(inputs).logits
    merged = transformers.AutoModelForSequenceClassification.from_pretrained("merged")
    restored = names["encoder"]()
    restored.load_state_dict(offbeat.load_run("runs/lora").state_dict, strict=False)
    for model in (merged, restored.eval()):
        torch.testing.assert_close(model(inputs).logits, expected)
    trained = names["image_run"].model().backbone
    torch.testing.assert_close(trained.state_dict(), backbone.state_dict(), rtol=0, atol=0)


def test_both_remedies_for_a_bfloat16_model_work():
    def factory(*, is_float=False, **options):
        model = transformers.BertForSequenceClassification(TINY).bfloat16()
        model = get_peft_model(model, LoraConfig(task_type="SEQ_CLS"), **options)
        return model.float() if is_float else model

    def simulate(**options):
        rows = [{"input_ids": torch.tensor([2, 5 + k % 2, 3]), "labels": k % 2} for k in range(32)]
        problem = offbeat.problems.Supervised(
            model_factory=partial(factory, **options), train=rows, test=rows, batch_size=4
        )
        small = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=16)}
        return offbeat.simulate(AllReduceSGD(), problem, **small)

    with pytest.raises(ValueError, match="autocast_adapter_dtype=False"):
        simulate()
    assert simulate(is_float=True).error is None
    assert simulate(autocast_adapter_dtype=False).error is None


def test_the_table_of_memory_matches_the_estimate():
    def factory(parameters):
        return torch.optim.AdamW(parameters)

    rows = re.findall(r"\| (\d*)n \+ (\d+) \| ([\d.]+) GB \|", GUIDE)
    cases = [(AllReduceSGD(), offbeat.optim.shareable(factory))]
    cases += [(method, factory) for method in (AllReduceSGD(), AsyncSGD(), LocalSGD())]
    for (method, optimizer), (slope, fixed, gigabytes) in zip(cases, rows, strict=True):
        cluster = offbeat.Cluster(workers=8)
        experiment = build_experiment("test", method=method, optimizer=optimizer, cluster=cluster)
        copies = needed_bytes(experiment, 1000, 10**8, 1, False, 2) // 10**8
        assert copies == 8 * int(slope or 1) + int(fixed) == round(10 * float(gigabytes))
